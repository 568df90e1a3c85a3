"""Operates the web application with the keyboard."""

import json
from pathlib import Path

from chromium import Page


class Application(Page):
    def activate(self, label, near=""):
        """Presses Enter on the button or link `label`, in a table row or section that contains the text `near`."""
        self.wait_for(f"""Array.from(document.querySelectorAll("button, a")).some((element) => {{
            const context = element.closest("tr, section, body").innerText;
            if (element.innerText !== {json.dumps(label)} || !context.includes({json.dumps(near)})) return false;
            element.focus();
            return document.activeElement === element;
        }})""")
        self.press(":focus", "Enter")

    def request_plan(self, label, near="", **fields):
        """Opens the dialog of a change and fills in its form. Returns the plan."""
        self.activate(label, near)
        for name, value in fields.items():
            self.fill(f'#dialog [name="{name}"]', value)
        if self.is_visible("#dialog label"):
            self.press("#continue", "Enter")
        self.wait_until(lambda: self.is_visible("#plan"), "the plan")
        return self.text("#plan")

    def confirm(self):
        """Confirms the plan, and returns the result."""
        self.press("#confirm", "Enter")
        self.wait_until(lambda: self.is_visible("#result"), "the result")
        result = self.text("#result")
        self.press("#dismiss", "Enter")
        # The dialog can navigate when it has closed.
        self.wait_for("!document.querySelector('#dialog form')")
        return result

    def change(self, label, near="", **fields):
        self.request_plan(label, near, **fields)
        return self.confirm()

    def wait_for_row(self, *texts):
        rows = lambda: self.evaluate("Array.from(document.querySelectorAll('main tr'), (row) => row.innerText)")
        self.wait_until(lambda: any(all(text in row for text in texts) for row in rows()), f"a row with {texts}")

    def drop(self, path):
        """Drops a file or a folder on the Import page."""
        self.open(self.evaluate("location.origin") + "/#/import")
        self.wait_for_text("Drop a folder")
        box = self.get("#drop", "getBoundingClientRect().toJSON()")
        data = {"items": [], "files": [str(Path(path).resolve())], "dragOperationsMask": 1}
        for kind in ["dragEnter", "dragOver", "drop"]:
            self.call("Input.dispatchDragEvent", type=kind, x=box["x"] + 20, y=box["y"] + 20, data=data)
