// Connects the toolbar, the keyboard, the mouse and touch gestures to the viewport.

import { toggleAttributes } from "./attributes.js";
import { byId } from "../dom.js";
import { panBy, zoomBy } from "./image-view.js";
import { adjustWindow, goToPage, resetWindowAndView, stepPages, togglePlayback } from "./viewport.js";

const ZOOM_STEP = 1.25;
/** The drag distance that one key press corresponds to. */
const KEY_STEP_PIXELS = 30;
const PRIMARY_BUTTON = 1;

const KEY_ACTIONS = new Map([
  ["ArrowDown", () => stepPages(1)],
  ["ArrowRight", () => stepPages(1)],
  ["ArrowUp", () => stepPages(-1)],
  ["ArrowLeft", () => stepPages(-1)],
  ["PageDown", () => stepPages(10)],
  ["PageUp", () => stepPages(-10)],
  ["Home", () => goToPage(0)],
  ["End", () => goToPage(Infinity)],
  [" ", togglePlayback],
  ["+", () => zoomBy(ZOOM_STEP)],
  ["=", () => zoomBy(ZOOM_STEP)],
  ["-", () => zoomBy(1 / ZOOM_STEP)],
  ["0", resetWindowAndView],
  ["w", () => adjustWindow(-KEY_STEP_PIXELS, 0)],
  ["W", () => adjustWindow(KEY_STEP_PIXELS, 0)],
  ["c", () => adjustWindow(0, -KEY_STEP_PIXELS)],
  ["C", () => adjustWindow(0, KEY_STEP_PIXELS)],
  ["a", toggleAttributes],
]);
const SHIFT_KEY_ACTIONS = new Map([
  ["ArrowDown", () => panBy(0, KEY_STEP_PIXELS)],
  ["ArrowRight", () => panBy(KEY_STEP_PIXELS, 0)],
  ["ArrowUp", () => panBy(0, -KEY_STEP_PIXELS)],
  ["ArrowLeft", () => panBy(-KEY_STEP_PIXELS, 0)],
]);

/** The last position of each pointer that is pressed on the image. */
const pointers = new Map();

const isPanSelected = () => byId("pan").getAttribute("aria-pressed") === "true";

function handleKey(event) {
  // Reports, players and buttons within the viewport handle their own keys.
  if (event.target !== byId("viewer") || event.ctrlKey || event.metaKey || event.altKey) return;
  const action = (event.shiftKey && SHIFT_KEY_ACTIONS.get(event.key)) || KEY_ACTIONS.get(event.key);
  if (!action) return;
  event.preventDefault();
  action();
}

function handleWheel(event) {
  event.preventDefault();
  const direction = Math.sign(event.deltaY);
  if (event.ctrlKey || event.metaKey) zoomBy(ZOOM_STEP ** -direction);
  else stepPages(direction);
}

function handleDrag(event) {
  const previous = pointers.get(event.pointerId);
  if (!previous) return;
  const position = { x: event.clientX, y: event.clientY };
  pointers.set(event.pointerId, position);
  const x = position.x - previous.x;
  const y = position.y - previous.y;
  const otherFinger = [...pointers.values()].find((other) => other !== position);
  if (otherFinger) {
    const distance = (point) => Math.hypot(point.x - otherFinger.x, point.y - otherFinger.y) || 1;
    zoomBy(distance(position) / distance(previous));
    panBy(x / 2, y / 2);
  } else if (isPanSelected() || event.shiftKey || event.buttons !== PRIMARY_BUTTON) {
    panBy(x, y);
  } else {
    adjustWindow(x, y);
  }
}

export function installControls() {
  const buttonActions = {
    previous: () => stepPages(-1),
    next: () => stepPages(1),
    play: togglePlayback,
    "zoom-in": () => zoomBy(ZOOM_STEP),
    "zoom-out": () => zoomBy(1 / ZOOM_STEP),
    pan: () => byId("pan").setAttribute("aria-pressed", !isPanSelected()),
    reset: resetWindowAndView,
    "show-attributes": toggleAttributes,
  };
  for (const [id, action] of Object.entries(buttonActions)) {
    byId(id).addEventListener("click", action);
  }
  byId("slider").addEventListener("input", () => goToPage(byId("slider").valueAsNumber));
  byId("viewer").addEventListener("keydown", handleKey);
  // The image is hidden and shown again for every frame, so the viewport captures the pointer.
  const viewer = byId("viewer");
  byId("image").addEventListener("pointerdown", (event) => {
    pointers.set(event.pointerId, { x: event.clientX, y: event.clientY });
    viewer.setPointerCapture(event.pointerId);
  });
  viewer.addEventListener("pointermove", handleDrag);
  viewer.addEventListener("pointerup", (event) => pointers.delete(event.pointerId));
  viewer.addEventListener("pointercancel", (event) => pointers.delete(event.pointerId));
  viewer.addEventListener("dblclick", resetWindowAndView);
  for (const id of ["image", "message"]) {
    byId(id).addEventListener("wheel", handleWheel, { passive: false });
  }
  // The context menu would offer to save the image, and it would interrupt panning.
  byId("image").addEventListener("contextmenu", (event) => event.preventDefault());
}
