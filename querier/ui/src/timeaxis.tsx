// The time axis and drag-to-zoom of the charts that draw on their own canvas.

import type { TargetedPointerEvent } from "preact";
import { useState } from "preact/hooks";
import { themeColor } from "./components";
import { ticks, time } from "./time";

export type Span = [from: number, to: number];

const TICK_SECONDS = [
  1,
  5,
  15,
  60,
  300,
  900,
  3600,
  3 * 3600,
  6 * 3600,
  ...[1, 2, 7, 14, 30, 90, 365].map((d) => d * 86_400),
];

export function drawTimeAxis(
  context: CanvasRenderingContext2D,
  [from, to]: Span,
  area: { left: number; width: number; labelY: number; top: number; bottom: number },
) {
  const wanted = ((to - from) / area.width) * 100;
  const tick = TICK_SECONDS.map((seconds) => seconds * 1000).find((ms) => ms >= wanted) ?? wanted;
  const [start, end] = tick >= 864e5 ? [0, 10] : tick < 6e4 ? [11, 19] : [to - from > 864e5 ? 5 : 11, 16];
  context.textAlign = "center";
  for (const at of ticks(from, to, tick)) {
    const x = ((at - from) / (to - from)) * area.width;
    context.fillStyle = themeColor("grid");
    context.fillRect(area.left + x, area.top, 1, area.bottom - area.top);
    context.fillStyle = themeColor("muted");
    if (x > 36 && x < area.width - 36) context.fillText(time(at).slice(start, end), area.left + x, area.labelY);
  }
}

/** Tells horizontal drags from clicks. Positions are pixels within the element. */
export function useDrag(onDrag: (from: number, to: number) => void, onClick?: (x: number, y: number) => void) {
  const [drag, setDrag] = useState<Span>();
  type Pointer = TargetedPointerEvent<HTMLElement>;
  const x = (event: Pointer) => event.clientX - event.currentTarget.getBoundingClientRect().left;
  const handlers = {
    onPointerDown: (event: Pointer) => setDrag([x(event), x(event)]),
    onPointerMove: (event: Pointer) => drag && setDrag([drag[0], x(event)]),
    onPointerLeave: () => setDrag(undefined),
    onPointerUp: (event: Pointer) => {
      const [from, to] = [drag?.[0] ?? x(event), x(event)];
      setDrag(undefined);
      if (Math.abs(to - from) > 5) onDrag(Math.min(from, to), Math.max(from, to));
      else onClick?.(to, event.clientY - event.currentTarget.getBoundingClientRect().top);
    },
  };
  const style = drag && { left: `${Math.min(...drag)}px`, width: `${Math.abs(drag[1] - drag[0])}px` };
  return { handlers, band: style && <div class="band" style={style} /> };
}
