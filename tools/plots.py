#!/usr/bin/env python3
"""Plots the output of `make bench`: it renders each docs/benchmarks/NAME.txt as NAME.svg in the same directory.

A bar shows the median, and its thin line extends to the maximum. The script needs only the standard library.
"""

import re
import sys
from html import escape
from pathlib import Path

ROW = re.compile(r"^  (?P<label>.+?) +median +(?P<median>[\d.]+) ms +p99 +[\d.]+ ms +max +(?P<max>[\d.]+) ms$")
LABEL_WIDTH, BAR_WIDTH, ROW_HEIGHT, TITLE_HEIGHT = 430, 420, 24, 34
NOW, BEFORE, OTHERS = "#2f7d4f", "#9aa5a0", "#3f6fa8"


def sections(text):
    """Returns (title, rows) pairs. A row is a label, a median and a maximum, in milliseconds."""
    parsed = []
    for line in text.splitlines():
        if line.startswith("== "):
            parsed.append((line[3:], []))
        elif (row := ROW.match(line)) and parsed:
            parsed[-1][1].append((row["label"], float(row["median"]), float(row["max"])))
    return [(title, rows) for title, rows in parsed if rows]


def colour(label):
    if label.endswith(": before"):
        return BEFORE
    return NOW if label.endswith(": now") or label.startswith("forest-agent") else OTHERS


def format_duration(milliseconds):
    return f"{milliseconds / 1000:.1f} s" if milliseconds >= 1000 else f"{milliseconds:.3g} ms"


def draw(all_sections):
    """Returns the bar chart as SVG."""
    parts, y = [], 8
    for title, rows in all_sections:
        y += TITLE_HEIGHT
        parts.append(f'<text x="12" y="{y - 12}" font-weight="bold">{escape(title)}</text>')
        scale = BAR_WIDTH / max(slowest for _, _, slowest in rows)
        for label, median, slowest in rows:
            end, max_end = LABEL_WIDTH + median * scale, LABEL_WIDTH + slowest * scale
            middle = y + ROW_HEIGHT / 2
            parts += [
                f'<text x="{LABEL_WIDTH - 8}" y="{middle + 4}" text-anchor="end">{escape(label)}</text>',
                f'<path d="M{LABEL_WIDTH} {middle}H{max_end:.1f}" stroke="{colour(label)}"/>',
                f'<rect x="{LABEL_WIDTH}" y="{y + 4}" width="{end - LABEL_WIDTH:.1f}" height="{ROW_HEIGHT - 8}" '
                f'fill="{colour(label)}"/>',
                f'<text x="{max(end, max_end) + 6:.1f}" y="{middle + 4}">{format_duration(median)}</text>',
            ]
            y += ROW_HEIGHT
    width, height = LABEL_WIDTH + BAR_WIDTH + 80, y + 12
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}" '
        'font-family="sans-serif" font-size="13" fill="#1b1f1d">',
        f'<rect width="{width}" height="{height}" fill="#ffffff"/>',
        *parts,
        "</svg>\n",
    ])


def main():
    directory = Path(__file__).parent.parent / "docs/benchmarks"
    for source in sorted(directory.glob("*.txt")):
        results = sections(source.read_text())
        if not results:
            sys.exit(f"plots: {source} contains no results in the format of `make bench`")
        source.with_suffix(".svg").write_text(draw(results))


if __name__ == "__main__":
    main()
