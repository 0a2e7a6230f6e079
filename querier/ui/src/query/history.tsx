// The expressions that were run in this browser.

import { useState } from "preact/hooks";
import { HISTORY_KEY } from "../api";
import { Table, useFilter } from "../components";
import { Dialog } from "../dialog";
import { ago } from "../format";

const ENTRIES_MAX = 100;

type Entry = { expr: string; tenant: string; at: number };

function entries(): Entry[] {
  try {
    return JSON.parse(localStorage.getItem(HISTORY_KEY) ?? "[]").filter(
      (entry: Entry) => typeof entry.expr === "string",
    );
  } catch {
    return [];
  }
}

function store(all: Entry[]): void {
  try {
    localStorage.setItem(HISTORY_KEY, JSON.stringify(all.slice(0, ENTRIES_MAX)));
  } catch {
    // A full store must not stop the query.
  }
}

export function remember(expr: string, tenant: string): void {
  store([{ expr, tenant, at: Date.now() }, ...entries().filter((old) => old.expr !== expr || old.tenant !== tenant)]);
}

export function History(props: { tenant: string; onChoose: (expr: string) => void; onClose: () => void }) {
  const [own, setOwn] = useState(() => entries().filter(({ tenant }) => tenant === props.tenant));
  const [filter, matches] = useFilter("Filter queries");
  const clear = () => {
    store(entries().filter(({ tenant }) => tenant !== props.tenant));
    setOwn([]);
  };
  return (
    <Dialog title="Query history" onClose={props.onClose} isWide>
      <div class="controls spread">
        {filter}
        <button type="button" disabled={!own.length} onClick={clear}>
          Clear
        </button>
      </div>
      <Table
        label="Earlier queries"
        rows={own.filter(({ expr }) => matches(expr))}
        empty={own.length ? "No query matches the filter." : "Queries that you run for this tenant appear here."}
        columns={[
          {
            title: "Query",
            cell: ({ expr }) => (
              <button type="button" class="link" onClick={() => props.onChoose(expr)}>
                <code>{expr}</code>
              </button>
            ),
          },
          { title: "Last run", numeric: true, cell: ({ at }) => ago(at) },
        ]}
      />
    </Dialog>
  );
}
