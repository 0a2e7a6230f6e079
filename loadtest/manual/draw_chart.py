#!/usr/bin/env python3
"""Prints the benchmark chart as SVG, from the first table of docs/reference/benchmarks.md."""

from pathlib import Path

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/benchmarks.md"
# The start of a table row, and its title in the chart.
MEASURES = {
    "Ingestion, CPU": "Ingestion, CPU seconds per million samples",
    "Ingestion on a": "Ingestion on a steady load, CPU seconds per million samples",
    "[Dashboard query]": "Dashboard query, CPU ms",
    "Peak memory": "Peak memory, MiB",
    "Stored bytes": "Stored bytes per sample, default format",
    "Restart": "Restart, seconds",
}
WIDTH, BAR_LEFT, BAR_WIDTH_MAX = 560, 180, 320


def main() -> None:
    lines = PAGE.read_text().splitlines()
    shapes, y = [], 0
    for start, title in MEASURES.items():
        row = next(line for line in lines if line.startswith(f"| {start}"))
        node, ring, peer, peer_name = (cell.strip(" *") for cell in row.split("|")[2:6])
        bars = [("Narthex", node, "#2563eb"), ("Narthex, ring of three", ring, "#93b4f5")]
        bars = [bar for bar in bars if bar[1]] + [(peer_name.split(",")[0], peer, "#94a3b8")]
        scale = BAR_WIDTH_MAX / max(float(value) for _, value, _ in bars)
        y += 32
        shapes.append(f'<text x="16" y="{y}" font-weight="bold">{title}</text>')
        for name, value, colour in bars:
            y += 21
            width = round(float(value) * scale)
            shapes += [
                f'<text x="16" y="{y}">{name}</text>',
                f'<rect x="{BAR_LEFT}" y="{y - 13}" width="{width}" height="16" fill="{colour}"/>',
                f'<text x="{BAR_LEFT + width + 6}" y="{y}">{value}</text>',
            ]
    print(
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y + 20}" viewBox="0 0 {WIDTH} {y + 20}"',
        'font-family="Helvetica, Arial, sans-serif" font-size="14" fill="#1e293b">',
    )
    print('<rect width="100%" height="100%" fill="#fff"/>', *shapes, "</svg>", sep="\n")


if __name__ == "__main__":
    main()
