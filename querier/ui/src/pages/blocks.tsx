import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { type Session, useApi } from "../api";
import {
  Async,
  Badge,
  Card,
  Check,
  Chips,
  Empty,
  Notice,
  prepareCanvas,
  Stat,
  Table,
  themeColor,
  usePageFilter,
  useSurface,
} from "../components";
import { bytes, count, duration, selector, short } from "../format";
import { NodeNotices } from "../health";
import { time, zoneName } from "../time";
import { drawTimeAxis, type Span, useDrag } from "../timeaxis";
import type { Block, NodeStatus } from "../types";

interface Timeline {
  blocks: Block[];
  plan: string[];
  deletions: {
    id: string;
    tenant: string;
    selectors: string[];
    minTime: number;
    maxTime: number;
    pendingBlocks: number;
  }[];
  error: string | null;
}

/** One stream at one resolution. Overlapping blocks get a lane each, up to `LANES_MAX`. */
interface Row {
  title: string;
  top: number;
  placed: { block: Block; top: number }[];
}

const [TITLE, LANE, LANES_MAX, AXIS] = [24, 16, 6, 24];

/** Keeps the canvas within what browsers can draw. */
const HEIGHT_MAX = 6000;

const LEGEND = {
  "level-1": "level 1",
  "level-2": "level 2",
  "level-3": "level 3",
  "level-4": "level 4 and up",
  warn: "marked",
  bad: "damaged",
  border: "to be deleted",
};

const resolution = (block: Block) => (block.resolution ? duration(block.resolution) : "raw");
const stream = (block: Block) => `${selector(block.labels)} · ${resolution(block)}`;

const isDeleted = (block: Block) => block.marks?.includes("deletion");

const damage = (block: Block) => (block.quarantine ? `Quarantined: ${block.quarantine}` : block.losses?.join("; "));

function color(block: Block): string {
  if (damage(block)) return "bad";
  if (isDeleted(block)) return "border";
  return block.marks?.length ? "warn" : `level-${Math.max(1, Math.min(4, block.level))}`;
}

function layout(blocks: Block[]): { rows: Row[]; height: number; omitted: number } {
  const streams = new Map<string, Block[]>();
  for (const block of blocks) {
    const key = stream(block);
    (streams.get(key) ?? streams.set(key, []).get(key))?.push(block);
  }
  const rows: Row[] = [];
  let height = AXIS;
  for (const title of [...streams.keys()].sort()) {
    if (height > HEIGHT_MAX) break;
    const ends: number[] = [];
    const placed = (streams.get(title) ?? [])
      .sort((a, b) => a.minTime - b.minTime)
      .map((block) => {
        const free = ends.findIndex((end) => end <= block.minTime);
        const lane = free < 0 ? Math.min(ends.length, LANES_MAX - 1) : free;
        ends[lane] = block.maxTime;
        return { block, top: height + TITLE + lane * LANE };
      });
    rows.push({ title, top: height, placed });
    height += TITLE + ends.length * LANE + 4;
  }
  return { rows, height, omitted: streams.size - rows.length };
}

function Chart(props: {
  blocks: Block[];
  span: Span;
  chosen?: string;
  onChoose: (id?: string) => void;
  onZoom: (span: Span) => void;
}) {
  const { blocks, span, chosen } = props;
  const [frame, canvas] = [useRef<HTMLDivElement>(null), useRef<HTMLCanvasElement>(null)];
  const surface = useSurface(frame);
  const { rows, height, omitted } = useMemo(() => layout(blocks), [blocks]);
  const x = (at: number) => ((at - span[0]) / (span[1] - span[0])) * surface.width;
  const right = (block: Block) => Math.max(x(block.minTime) + 2, x(block.maxTime) - 1);
  useEffect(() => {
    if (!canvas.current || !surface.width) return;
    const context = prepareCanvas(canvas.current, surface.width, height);
    const colors = Object.fromEntries([...Object.keys(LEGEND), "text"].map((name) => [name, themeColor(name)]));
    drawTimeAxis(context, span, { left: 0, width: surface.width, labelY: 10, top: AXIS, bottom: height });
    for (const { title, top, placed } of rows) {
      context.fillStyle = colors.text ?? "";
      context.textAlign = "left";
      context.fillText(title, 0, top + TITLE / 2 + 2, surface.width);
      for (const { block, top } of placed) {
        context.fillStyle = colors[block.id === chosen ? "text" : color(block)] ?? "";
        context.fillRect(x(block.minTime), top, right(block) - x(block.minTime), LANE - 2);
      }
    }
  });
  const pick = (left: number, y: number) => {
    const hit = ({ block, top }: Row["placed"][number]) =>
      y >= top && y < top + LANE && left >= x(block.minTime) && left <= right(block);
    props.onChoose(rows.flatMap((row) => row.placed).findLast(hit)?.block.id);
  };
  const at = (left: number) => span[0] + (left / surface.width) * (span[1] - span[0]);
  const drag = useDrag((from, to) => props.onZoom([at(from), at(to)]), pick);
  return (
    <>
      <div class="chart" ref={frame} {...drag.handlers}>
        <canvas ref={canvas} role="img" aria-label="Timeline of blocks. The table below lists the same blocks." />
        {drag.band}
      </div>
      {omitted > 0 && (
        <Notice tone="plain">{count(omitted)} more streams are not drawn. Use the filter to see them.</Notice>
      )}
    </>
  );
}

/** `timeline` is missing on a querier that reads blocks only through other processes. */
function Inventory({ all, timeline }: { all: Block[]; timeline?: Timeline }) {
  const [showsDeleted, showDeleted] = useState(false);
  const deleted = all.filter(isDeleted).length;
  const [filter, matches] = usePageFilter("Filter by label, id or mark");
  const [zoom, setZoom] = useState<Span>();
  const [chosen, setChosen] = useState<string>();
  const texts = useMemo(() => all.map((block) => `${stream(block)} ${block.id} ${block.marks ?? ""}`), [all]);
  const inZoom = (block: Block) => !zoom || (block.maxTime > zoom[0] && block.minTime < zoom[1]);
  const blocks = all.filter(
    (block, index) => (showsDeleted || !isDeleted(block)) && inZoom(block) && matches(texts[index] ?? ""),
  );
  const whole = blocks.reduce<Span>(
    (span, b) => [Math.min(span[0], b.minTime), Math.max(span[1], b.maxTime)],
    [Infinity, -Infinity],
  );
  const selected = blocks.filter((block) => block.id === chosen);
  const total = (field: "bytes" | "samples") => blocks.reduce((sum, block) => sum + block[field], 0);
  return (
    <>
      <div class="stats">
        <Stat label="Blocks" value={count(blocks.length)} />
        <Stat label="Size" value={bytes(total("bytes"))} />
        <Stat label="Samples, with copies" value={short(total("samples"))} />
        <Stat label="Time span" value={blocks.length ? duration(whole[1] - whole[0]) : "–"} />
      </div>
      <Card
        title={`Timeline (${zoneName()})`}
        actions={
          <div class="controls">
            {deleted > 0 && (
              <Check label={`Show ${count(deleted)} marked for deletion`} isOn={showsDeleted} onToggle={showDeleted} />
            )}
            {filter}
          </div>
        }
      >
        <div class="controls muted">
          {Object.entries(LEGEND).map(([name, text]) => (
            <span key={name}>
              <span class="swatch" style={{ background: `var(--${name})` }} /> {text}
            </span>
          ))}
          <span class="end">Drag to zoom, click a block for details.</span>
          {zoom && (
            <button type="button" onClick={() => setZoom(undefined)}>
              Reset zoom
            </button>
          )}
        </div>
        {blocks.length ? (
          <Chart blocks={blocks} span={zoom ?? whole} chosen={chosen} onChoose={setChosen} onZoom={setZoom} />
        ) : (
          <Empty>
            {all.length
              ? "No block matches."
              : !timeline
                ? "No Narthex source of this querier serves blocks from a bucket."
                : "The bucket has no blocks yet. Receivers upload one every two hours."}
          </Empty>
        )}
      </Card>
      {timeline && (
        <div class="columns">
          <Card title="Compaction plan">
            <Table
              label="Compaction plan"
              rows={timeline.plan}
              empty="Nothing is due."
              columns={[{ title: "Next steps, by this process's settings", cell: (step) => <code>{step}</code> }]}
            />
          </Card>
          <Card title="Deletion requests">
            <Table
              label="Deletion requests"
              rows={timeline.deletions}
              empty="There are no deletion requests."
              columns={[
                { title: "Tenant", cell: (request) => request.tenant },
                { title: "Series", cell: (request) => <code>{request.selectors.join(" or ")}</code> },
                {
                  title: `From, to (${zoneName()})`,
                  cell: (request) => (
                    <code class="lines">{`${request.minTime > 0 ? time(request.minTime) : "the first sample"}\n${time(request.maxTime)}`}</code>
                  ),
                },
                { title: "Pending blocks", numeric: true, cell: (request) => count(request.pendingBlocks) },
              ]}
            />
          </Card>
        </div>
      )}
      {blocks.length > 0 && (
        <Card
          title={selected.length ? "Selected block" : "Blocks"}
          actions={
            selected.length > 0 && (
              <button type="button" onClick={() => setChosen(undefined)}>
                Show all
              </button>
            )
          }
        >
          <Table
            label="Blocks"
            rows={selected.length ? selected : blocks.toSorted((a, b) => b.minTime - a.minTime)}
            empty=""
            columns={[
              { title: "Block", cell: (block) => <code class="whole">{block.id}</code> },
              { title: "Labels", cell: (block) => <Chips labels={block.labels} /> },
              { title: "Start", numeric: true, sort: (block) => block.minTime, cell: (block) => time(block.minTime) },
              { title: "Length", numeric: true, cell: (block) => duration(block.maxTime - block.minTime) },
              { title: "Resolution", numeric: true, cell: resolution },
              { title: "Level", numeric: true, cell: (block) => block.level },
              { title: "Series", numeric: true, sort: (block) => block.series, cell: (block) => count(block.series) },
              { title: "Size", numeric: true, sort: (block) => block.bytes, cell: (block) => bytes(block.bytes) },
              {
                title: "Scrubbed",
                numeric: true,
                sort: (block) => block.scrubbed ?? 0,
                cell: (block) => block.scrubbed && time(block.scrubbed),
              },
              {
                title: "Marks",
                cell: (block) =>
                  block.marks?.map((mark) => (
                    <Badge key={mark} tone="warn">
                      {mark}
                    </Badge>
                  )),
              },
            ]}
            detail={(block) => damage(block) && <code class="bad">{damage(block)}</code>}
          />
        </Card>
      )}
    </>
  );
}

export function Blocks({ session }: { session: Session }) {
  // A compactor and a store gateway open on this page.
  const nodes = useApi<NodeStatus[]>(!session.hasViews && "cluster/nodes", 5).data ?? [];
  const own = useApi<Timeline>(session.hasBucket && "blocks/timeline", 60);
  const served = useApi<Block[]>(!session.hasBucket && "cluster/blocks", 60);
  if (!session.hasBucket) return <Async of={served}>{(blocks) => <Inventory all={blocks} />}</Async>;
  return (
    <>
      <NodeNotices nodes={nodes} />
      {own.data?.error && <Notice tone="warn">Part of the bucket cannot be read: {own.data.error}</Notice>}
      <Async of={own}>{(timeline) => <Inventory all={timeline.blocks} timeline={timeline} />}</Async>
    </>
  );
}
