"""The reports of long fuzzing runs, under build/."""

from pathlib import Path

TARGET = Path(__file__).parents[2] / "build" / "fuzz"


def write_report(name: str, text: str) -> None:
    TARGET.mkdir(parents=True, exist_ok=True)
    (TARGET / f"{name}.md").write_text(text)
