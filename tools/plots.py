#!/usr/bin/env python3
"""Plots the output of `make bench`: it renders each docs/design/benchmarks/NAME.txt as NAME.svg in the same directory.

A bar shows the median, and its thin line extends to the maximum. The results of `BENCH=scale` become curves, which show
the median where a point was measured more than once. The script needs only the standard library.
"""

import math
import re
import sys
from html import escape
from pathlib import Path
from statistics import median as median_of

ROW = re.compile(r"^  (?P<label>.+?) +median +(?P<median>[\d.]+) ms +p99 +[\d.]+ ms +max +(?P<max>[\d.]+) ms$")
POINT = re.compile(r"^  (?P<title>[^,]+), (?P<axis>\w+)=(?P<size>\d+): (?P<subject>\w+) +(?P<value>[\d.]+) (?P<unit>\S+)$")
PANEL_WIDTH, PANEL_HEIGHT, PLOT_WIDTH, PLOT_HEIGHT = 460, 280, 370, 170
LABEL_WIDTH, BAR_WIDTH, ROW_HEIGHT, TITLE_HEIGHT = 430, 420, 24, 34
NOW, BEFORE, OTHERS = "#2f7d4f", "#9aa5a0", "#3f6fa8"
CURVE_COLOURS = {"now": NOW, "before": BEFORE, "monit": "#b9770e"}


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
    return svg_document(parts, LABEL_WIDTH + BAR_WIDTH + 80, y + 12)


def curves(text):
    """Returns {(title, axis): {subject: {size: [value, ...]}}}."""
    panels = {}
    for point in filter(None, map(POINT.match, text.splitlines())):
        subjects = panels.setdefault((f"{point['title']} ({point['unit']})", point["axis"]), {})
        subjects.setdefault(point["subject"], {}).setdefault(int(point["size"]), []).append(float(point["value"]))
    return panels


def axis_ticks(highest):
    """Returns up to seven round values from zero to at least `highest`."""
    magnitude = 10 ** math.floor(math.log10(highest / 6))
    step = next(factor * magnitude for factor in (1, 2, 5, 10) if 6 * factor * magnitude >= highest)
    return [index * step for index in range(math.ceil(highest / step) + 1)]


def draw_panel(title, axis, subjects):
    """Returns the SVG elements of one line chart, whose axes meet at the origin."""
    lines = {
        subject: [(size, median_of(values)) for size, values in sorted(samples.items())]
        for subject, samples in subjects.items()
    }
    x_ticks = axis_ticks(max(size for line in lines.values() for size, _ in line))
    y_ticks = axis_ticks(max(value for line in lines.values() for _, value in line) or 1)
    x_scale = PLOT_WIDTH / x_ticks[-1]
    y_scale = -PLOT_HEIGHT / y_ticks[-1]
    parts = [
        f'<text y="{-PLOT_HEIGHT - 34}" font-weight="bold">{escape(title)}</text>',
        f'<text x="{PLOT_WIDTH / 2}" y="36" text-anchor="middle">{axis}</text>',
    ]
    for tick in x_ticks:
        parts.append(f'<text x="{tick * x_scale:.1f}" y="18" text-anchor="middle">{tick:g}</text>')
    for tick in y_ticks:
        parts.append(f'<path d="M0 {tick * y_scale:.1f}H{PLOT_WIDTH}" stroke="#e2e6e4"/>')
        parts.append(f'<text x="-8" y="{tick * y_scale + 4:.1f}" text-anchor="end">{tick:g}</text>')
    for index, (subject, line) in enumerate(lines.items()):
        paint = CURVE_COLOURS.get(subject, OTHERS)
        points = [(round(size * x_scale, 1), round(value * y_scale, 1)) for size, value in line]
        path = " ".join(f"{x},{y}" for x, y in points)
        parts.append(f'<text x="{index * 80}" y="{-PLOT_HEIGHT - 14}" fill="{paint}">&#9679; {subject}</text>')
        parts.append(f'<polyline points="{path}" fill="none" stroke="{paint}" stroke-width="2"/>')
        parts += [f'<circle cx="{x}" cy="{y}" r="3.5" fill="{paint}"/>' for x, y in points]
    return parts


def draw_curves(panels):
    """Returns the line charts as SVG, in two columns."""
    parts = []
    for index, ((title, axis), subjects) in enumerate(panels.items()):
        row, column = divmod(index, 2)
        origin = f"{column * PANEL_WIDTH + 60} {row * PANEL_HEIGHT + PLOT_HEIGHT + 60}"
        parts += [f'<g transform="translate({origin})">', *draw_panel(title, axis, subjects), "</g>"]
    return svg_document(parts, 2 * PANEL_WIDTH, math.ceil(len(panels) / 2) * PANEL_HEIGHT)


def svg_document(parts, width, height):
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}" '
        'font-family="sans-serif" font-size="13" fill="#1b1f1d">',
        f'<rect width="{width}" height="{height}" fill="#ffffff"/>',
        *parts,
        "</svg>\n",
    ])


def main():
    directory = Path(__file__).parent.parent / "docs/design/benchmarks"
    for source in sorted(directory.glob("*.txt")):
        text = source.read_text()
        if panels := curves(text):
            picture = draw_curves(panels)
        elif results := sections(text):
            picture = draw(results)
        else:
            sys.exit(f"plots: {source} contains no results in the format of `make bench`")
        source.with_suffix(".svg").write_text(picture)


if __name__ == "__main__":
    main()
