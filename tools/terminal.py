"""Renders terminal output with ANSI colours as SVG. Usage: terminal.py TITLE WIDTH <TEXT >SVG"""

import re
import sys

sys.path.insert(0, ".tools/pictures")

from rich.console import Console
from rich.terminal_theme import TerminalTheme
from rich.text import Text

# These colours are legible on both light and dark pages.
THEME = TerminalTheme(
    (24, 26, 31),
    (220, 223, 228),
    [(24, 26, 31), (240, 113, 120), (152, 195, 121), (229, 192, 123), (97, 175, 239), (198, 120, 221), (86, 182, 194), (220, 223, 228)],
)
console = Console(record=True, width=int(sys.argv[2]), file=open("/dev/null", "w"), force_terminal=True, color_system="standard")
console.print(Text.from_ansi(sys.stdin.read().rstrip()))
picture = console.export_svg(title=sys.argv[1], theme=THEME, unique_id="t")
# Remove the web fonts, so that viewing the image makes no external requests.
print(re.sub(r"@font-face \{.*?\}\s*", "", picture, flags=re.DOTALL))
