"""Draws the cost of one broken endpoint against the size of the fleet, as an SVG for light and dark pages."""

import math
from collections.abc import Mapping
from html import escape

WIDTH, HEIGHT = 760, 420
LEFT, RIGHT, TOP, BOTTOM = 64, 620, 104, 340
STYLE = """
svg { --page: #ffffff; --ink: #1f2328; --faint: #59636e; --grid: #e4e8ec; --Rampmeter: #0b62d6; --Envoy: #c2500a }
@media (prefers-color-scheme: dark) {
  svg { --page: #0d1117; --ink: #f0f6fc; --faint: #9198a1; --grid: #262c36; --Rampmeter: #58a6ff; --Envoy: #f0883e }
}
text { font: 13px system-ui, sans-serif; fill: var(--faint) }
.title { font-size: 18px; font-weight: 600; fill: var(--ink) }
.name { font-size: 14px; font-weight: 600; fill: currentColor }
.value { fill: var(--ink); paint-order: stroke; stroke: var(--page); stroke-width: 4px }
.grid { stroke: var(--grid) }
.simulated { fill: none; stroke: currentColor; stroke-width: 2; stroke-dasharray: 5 4 }
.ring { fill: var(--page); stroke: currentColor; stroke-width: 1.5 }
.real { fill: currentColor }
"""

Curves = Mapping[str, Mapping[int, float]]
"""For each kind of gateway, the number of requests at each fleet size."""


def draw(real: Curves, simulated: Curves, scenario: str, source: str) -> str:
    """Returns the SVG. `scenario` is its subtitle, and `source` its footnote."""
    points = [point for curves in (real, simulated) for curve in curves.values() for point in curve.items()]
    sizes = sorted({size for size, _ in points})
    most = max(10, *(count for _, count in points))
    step: int = next(size for power in range(9) for digit in (1, 2, 5) if 6 * (size := digit * 10**power) >= most)
    top = step * math.ceil(most / step)

    def x(size: int) -> float:
        return round(LEFT + (RIGHT - LEFT) * size / sizes[-1], 1)

    def y(count: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * count / top, 1)

    def text(left: float, down: float, words: object, style: str = "", anchor: str = "start") -> str:
        return f'<text x="{left}" y="{down}" class="{style}" text-anchor="{anchor}">{escape(str(words))}</text>'

    def ring(left: float, down: float) -> str:
        return f'<circle cx="{left}" cy="{down}" r="3" class="ring"/>'

    def dot(left: float, down: float) -> str:
        return f'<circle cx="{left}" cy="{down}" r="5" class="real"/>'

    title = "Requests that reach one broken endpoint"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}">',
        f"<title>{title}, by the number of gateways</title><style>{STYLE}</style>",
        '<rect width="100%" height="100%" style="fill: var(--page)"/>',
        text(20, 30, title, "title"),
        text(20, 52, scenario),
        f'<g style="color: var(--faint)">{dot(26, 75)}<path d="M150 75h34" class="simulated"/>{ring(167, 75)}</g>',
        text(38, 80, "Real processes") + text(192, 80, "Simulated"),
        text((LEFT + RIGHT) / 2, BOTTOM + 42, "Number of gateways", anchor="middle"),
        text(20, HEIGHT - 12, source),
    ]
    for level in range(0, top + 1, step):
        grid = f'<path d="M{LEFT} {y(level)}H{RIGHT}" class="grid"/>'
        parts.append(grid + text(LEFT - 10, y(level) + 4, f"{level:,}", anchor="end"))
    parts += [text(x(size), BOTTOM + 22, size, anchor="middle") for size in sizes]
    for kind, curve in simulated.items():
        line = " ".join(f"{x(size)},{y(count)}" for size, count in curve.items())
        parts.append(f'<g style="color: var(--{kind})"><polyline points="{line}" class="simulated"/>')
        parts += [ring(x(size), y(count)) for size, count in curve.items()]
        parts += [dot(x(size), y(count)) for size, count in real[kind].items()]
        for size, count in max(real[kind].items()), max(curve.items()):
            parts.append(text(x(size), y(count) - 11, f"{count:,.0f}", "value", "middle"))
        parts.append(text(RIGHT + 14, y(curve[sizes[-1]]) + 5, kind, "name") + "</g>")
    return "\n".join([*parts, "</svg>\n"])
