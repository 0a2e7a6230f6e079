import { useState } from "preact/hooks";
import { type Labels, post, type Reply, type Session, shownTenant, useApi } from "../api";
import { Async, Badge, Card, Check, Empty, Notice, Notices, Table } from "../components";
import { Confirm } from "../dialog";
import { count, plural, selector } from "../format";
import { parseTime, time, zoneName } from "../time";

// Times are seconds since the epoch.
interface Deletion {
  id: string;
  created: number;
  selectors: string[];
  start: number;
  end: number;
  state: "pending" | "applied" | "cancelled";
  cancellableUntil?: number;
  purge: boolean;
  pendingBlocks: number;
  remains?: string[];
}

type Affected = { series: number; samples: number; downsampledWindows: number; start?: number; end?: number };
type Draft = { selector: string; start: string; end: string; purge: boolean };

/** A preview holds for the `draft` and the time zone that it was made in. A confirmation sends its `params`. */
type Preview = { draft: Draft; zone: string; params?: Record<string, string>; reply?: Reply<Affected>; error?: string };

type Props = { tenant: string; onDone: (text: string, warnings: string[]) => void };

const EMPTY: Draft = { selector: "", start: "", end: "", purge: false };
const TONES = { pending: "warn", applied: "good", cancelled: "plain" } as const;

const describe = ({ series, samples, downsampledWindows: windows, start = 0, end = 0 }: Affected) =>
  `${plural(samples, "sample")} of ${count(series)} series, from ${time(start * 1000)} to ${time(end * 1000)} ${zoneName()}` +
  (windows ? `, including all of ${plural(windows, "downsampled window")} that the range touches` : "");

/** Some of the series that a deletion matches. A credential without the role `read` gets none. */
function Examples({ params: { purge, ...range } }: { params: Record<string, string> }) {
  const { data, error } = useApi<Labels[]>(
    `series?${new URLSearchParams({ ...range, limit: "10", dedup: "false", partial_response: "true" })}`,
  );
  if (error) return <p class="muted">The series cannot be listed: {error.message}</p>;
  if (!data) return null;
  return (
    <Table
      label="Sample series"
      rows={data}
      empty="No series is listed."
      columns={[{ title: "Sample series", cell: (labels) => <code>{selector(labels)}</code> }]}
    />
  );
}

function NewDeletion({ tenant, onDone }: Props) {
  const [draft, setDraft] = useState(EMPTY);
  const [last, setLast] = useState<Preview>();
  const [isConfirming, setConfirming] = useState(false);
  const preview = last?.draft === draft && last.zone === zoneName() ? last : undefined;
  const { params, reply, error } = preview ?? {};
  const dryRun = async (event: Event) => {
    event.preventDefault();
    const started = { draft, zone: zoneName() };
    const finish = (outcome: Partial<Preview>) =>
      setLast((now) => (now === started ? { ...started, ...outcome } : now));
    setLast(started);
    try {
      const params: Record<string, string> = { "match[]": draft.selector.trim(), purge: String(draft.purge) };
      for (const name of ["start", "end"] as const) {
        if (draft[name].trim()) params[name] = String(parseTime(draft[name].trim()) / 1000);
      }
      finish({ params, reply: await post<Affected>("admin/tsdb/delete_series", { ...params, dry_run: "true" }) });
    } catch (error) {
      finish({ error: (error as Error).message });
    }
  };
  const remove = async () => {
    const { warnings } = await post("admin/tsdb/delete_series", params ?? {});
    setDraft(EMPTY);
    onDone("The samples are deleted.", warnings);
  };
  const field = (label: string, name: "selector" | "start" | "end", size: number, placeholder: string) => (
    <label>
      {label}
      <input
        {...{ size, placeholder }}
        spellcheck={false}
        required={name === "selector"}
        value={draft[name]}
        onInput={(event) => setDraft({ ...draft, [name]: event.currentTarget.value })}
      />
    </label>
  );
  return (
    <Card title={`Delete series of ${tenant}`}>
      <form class="stack" onSubmit={dryRun}>
        {field("Selector", "selector", 70, '{user="alice"}')}
        <div class="controls">
          {field("From", "start", 19, "the first sample")}
          {field("Until", "end", 19, "the last sample")}
          <span class="muted">As YYYY-MM-DD hh:mm:ss, in {zoneName()}</span>
        </div>
        <Check
          label="Purge at once, without undo"
          isOn={draft.purge}
          onToggle={(purge) => setDraft({ ...draft, purge })}
        />
        <div class="controls">
          <button type="submit" class="primary">
            Preview
          </button>
          <button
            type="button"
            disabled={!reply || !(reply.data.series || draft.purge)}
            onClick={() => setConfirming(true)}
          >
            Delete…
          </button>
        </div>
      </form>
      {preview && !reply && !error && <p class="empty loading">Counting…</p>}
      {error && <Notice tone="bad">{error}</Notice>}
      <Notices tone="warn" texts={reply?.warnings} />
      {reply && (
        <Notice tone="plain">
          {reply.data.series ? `This would delete ${describe(reply.data)}.` : "No samples match."}
        </Notice>
      )}
      {params && !!reply?.data.series && <Examples params={params} />}
      {isConfirming && reply && (
        <Confirm
          title={`Delete series of ${tenant}?`}
          action={draft.purge ? "Purge" : "Delete"}
          phrase={draft.purge ? tenant : undefined}
          onConfirm={remove}
          onClose={() => setConfirming(false)}
        >
          <pre>{draft.selector}</pre>
          <p>
            {reply.data.series
              ? `This deletes ${describe(reply.data)}, and any that have arrived in the range since the preview.`
              : "Queries find no matching samples. This erases those that are already deleted."}
          </p>
          <Notices tone="warn" texts={reply.warnings} />
          <p>
            {draft.purge
              ? "A purge cannot be cancelled."
              : "You can cancel it until the server's --delete-delay has passed."}
          </p>
        </Confirm>
      )}
    </Card>
  );
}

function Requests({ tenant, onDone }: Props) {
  const deletions = useApi<Deletion[]>("admin/tsdb/deletions", 15);
  const [chosen, setChosen] = useState<Deletion>();
  const cancel = async (id: string) =>
    onDone("The deletion is cancelled.", (await post("admin/tsdb/cancel_deletion", { id })).warnings);
  return (
    <Card title={`Deletions (${zoneName()})`}>
      <Async of={deletions}>
        {(rows) => (
          <Table
            label="Deletions"
            rows={rows.toSorted((a, b) => b.created - a.created)}
            empty="This tenant has no deletions."
            columns={[
              {
                title: "State",
                cell: (row) => (
                  <>
                    <Badge tone={TONES[row.state]}>
                      {row.state}
                      {row.purge && " purge"}
                    </Badge>
                    <Notices tone="warn" texts={row.remains} />
                  </>
                ),
              },
              { title: "Series", cell: (row) => <code title={row.id}>{row.selectors.join(" or ")}</code> },
              {
                title: "From, to",
                cell: (row) => (
                  <code class="lines">{`${row.start > 0 ? time(row.start * 1000) : "the first sample"}\n${time(row.end * 1000)}`}</code>
                ),
              },
              { title: "Requested", numeric: true, cell: (row) => time(row.created * 1000) },
              { title: "Pending blocks", numeric: true, cell: (row) => count(row.pendingBlocks) },
              {
                title: "Final at",
                numeric: true,
                cell: ({ cancellableUntil: until }) => (until ? time(until * 1000) : "–"),
              },
              {
                title: "Action",
                numeric: true,
                cell: (row) =>
                  row.cancellableUntil && (
                    <button type="button" onClick={() => setChosen(row)}>
                      Cancel…
                    </button>
                  ),
              },
            ]}
          />
        )}
      </Async>
      {chosen && (
        <Confirm
          title="Cancel this deletion?"
          action="Restore the samples"
          onConfirm={() => cancel(chosen.id)}
          onClose={() => setChosen(undefined)}
        >
          <pre>{chosen.selectors.join("\n")}</pre>
          <p>Queries of {tenant} will return the deleted samples again.</p>
        </Confirm>
      )}
    </Card>
  );
}

function OfTenant({ tenant }: { tenant: string }) {
  const [done, setDone] = useState({ actions: 0, text: "", warnings: [] as string[] });
  const onDone = (text: string, warnings: string[]) => setDone((old) => ({ actions: old.actions + 1, text, warnings }));
  return (
    <>
      <NewDeletion {...{ tenant, onDone }} />
      {done.text && !done.warnings.length && <Notice tone="good">{done.text}</Notice>}
      <Notices tone="warn" texts={done.warnings} />
      <Requests key={done.actions} {...{ tenant, onDone }} />
    </>
  );
}

export function Deletions({ session }: { session: Session }) {
  // The key discards a preview when the tenant changes.
  if (session.hasAdminApi) return <OfTenant key={shownTenant(session)} tenant={shownTenant(session)} />;
  return (
    <Card title="Delete series">
      <Empty>Deleting is disabled. Start the receivers with --web.enable-admin-api.</Empty>
    </Card>
  );
}
