// The Explain tab: where the time of a query went, and how each selector was read.

import { Badge, Bar, Empty, Table } from "../components";
import { bytes, count, plural, seconds } from "../format";
import { time } from "../time";
import { type SelectorRead, type Stats, slowestFirst } from "./result";

const timed = (spent: number, total: number) => (
  <>
    {seconds(spent)}
    <Bar share={spent / total} />
  </>
);

function Read({ read, total }: { read: SelectorRead; total: number }) {
  return (
    <div class="entry">
      <code>{read.selector}</code>
      <p class="muted">
        Plan: <strong>{read.plan || "nothing to read"}</strong> · {plural(read.series, "series", "series")} in{" "}
        {seconds(read.seconds)} · tenant {read.tenant} · {time(read.start * 1000)} to {time(read.end * 1000)}
      </p>
      {read.notPushedDown?.map((reason) => (
        <p class="muted" key={reason}>
          Not pushed down: {reason}.
        </p>
      ))}
      {read.repeats?.map((reason, index) => (
        <p class="muted" key={index}>
          Repeated: {reason}.
        </p>
      ))}
      <Table
        label={`Sources of ${read.selector}`}
        rows={slowestFirst(read.sources)}
        empty="No source has data for this selector and time."
        columns={[
          { title: "Source", cell: ({ name }) => <code>{name}</code> },
          {
            title: "Time",
            numeric: true,
            cell: (source) =>
              source.failed ? (
                <Badge tone="bad">failed after {seconds(source.seconds)}</Badge>
              ) : (
                timed(source.seconds, total)
              ),
          },
          { title: "Series", numeric: true, cell: (source) => count(source.series) },
          { title: "Pushed down", numeric: true, cell: (source) => count(source.seriesPushedDown) },
          { title: "Received", numeric: true, cell: (source) => bytes(source.bytes) },
          { title: "Resolution", numeric: true, cell: (source) => source.resolution },
          { title: "Blocks", numeric: true, cell: (source) => source.assignedBlocks || "–" },
          {
            title: "Bucket reads",
            numeric: true,
            cell: (source) =>
              source.bucketRequests ? `${count(source.bucketRequests)}, ${bytes(source.bucketBytes)}` : "–",
          },
        ]}
      />
    </div>
  );
}

export function Explain({ stats = {}, millis }: { stats?: Stats; millis: number }) {
  const { timings, selectors } = stats;
  if (!timings) return <Empty>The server returned no statistics.</Empty>;
  const total = Math.max(millis / 1000, timings.execTotalTime);
  const phases = {
    "Waiting in the queue": timings.execQueueTime,
    "Planning and reading": timings.queryPreparationTime,
    Evaluating: timings.innerEvalTime,
    "Network and browser": total - timings.execTotalTime,
  };
  return (
    <>
      <h2>Where the time went</h2>
      <ul class="buckets" aria-label="Phases">
        {Object.entries(phases).map(([name, spent]) => (
          <li key={name}>
            <span>{name}</span>
            <Bar share={spent / total} />
            <span>{seconds(spent)}</span>
          </li>
        ))}
      </ul>
      <h2>How the selectors were read</h2>
      {selectors?.map((read, index) => (
        <Read key={index} read={read} total={timings.execTotalTime} />
      ))}
      {!selectors?.length && (
        <Empty>{selectors ? "This query reads no series." : "The server does not report its plan."}</Empty>
      )}
    </>
  );
}
