// Pans and zooms the map. The whole map is kept in view until the user moves it.

import { byId } from "./dom.js";

/** @import { Box } from "./layout.js" */

/** Below the scale `far`, cards show only their names, in larger letters. */
const SCALE = { min: 0.05, legible: 0.5, far: 0.68, revealed: 0.9, fitted: 1.25, max: 2.5 };
const MARGIN = { x: 24, y: 64 };
const ZOOM_STEP = 1.3;
/** A pointer movement of fewer pixels than this counts as a click. */
const DRAG_MIN = 4;

const [canvas, scene] = [byId("canvas"), byId("scene")];
let view = { x: 0, y: 0, scale: 1 };
let bounds = { x: 0, y: 0, width: 1, height: 1 };
let moved = false;

/** @param {number} value @param {number} min @param {number} max */
const clamp = (value, min, max) => Math.max(min, Math.min(value, max));

/** @param {number} x @param {number} y @param {number} scale */
function show(x, y, scale) {
  view = { x, y, scale };
  scene.setAttribute("transform", `translate(${x} ${y}) scale(${scale})`);
  canvas.classList.toggle("far", scale < SCALE.far);
}

/** @param {Box} box @param {number} scale */
function centre({ x, y, width, height }, scale) {
  show(canvas.clientWidth / 2 - (x + width / 2) * scale, canvas.clientHeight / 2 - (y + height / 2) * scale, scale);
}

export function fit() {
  const [width, height] = [canvas.clientWidth - 2 * MARGIN.x, canvas.clientHeight - 2 * MARGIN.y];
  moved = false;
  centre(bounds, clamp(Math.min(width / bounds.width, height / bounds.height), SCALE.min, SCALE.fitted));
}

/** @param {number} factor */
function zoom(factor, x = canvas.clientWidth / 2, y = canvas.clientHeight / 2) {
  const ratio = clamp(view.scale * factor, SCALE.min, SCALE.max) / view.scale;
  moved = true;
  show(x - (x - view.x) * ratio, y - (y - view.y) * ratio, view.scale * ratio);
}

/** @param {Box} box */
function isVisible({ x, y, width, height }) {
  const [left, top] = [view.x + x * view.scale, view.y + y * view.scale];
  const [right, bottom] = [left + width * view.scale, top + height * view.scale];
  return left >= 0 && top >= 0 && right <= canvas.clientWidth && bottom <= canvas.clientHeight;
}

/** Sets the map's extent. A map that still fits stays where it is. @param {Box} box */
export function setBounds(box) {
  bounds = box;
  if (!moved && !isVisible(box)) fit();
}

/** Brings a card into view, at a size that can be read. @param {Box} card */
export function reveal(card) {
  if (!moved) fit();
  if (isVisible(card) && view.scale > SCALE.legible) return;
  moved = true;
  centre(card, Math.max(view.scale, SCALE.revealed));
}

export const ZOOM_KEYS = { "+": () => zoom(ZOOM_STEP), "-": () => zoom(1 / ZOOM_STEP), 0: fit };

byId("zoom-in").addEventListener("click", ZOOM_KEYS["+"]);
byId("zoom-out").addEventListener("click", ZOOM_KEYS["-"]);
byId("zoom-fit").addEventListener("click", fit);
new ResizeObserver(() => moved || fit()).observe(byId("map"));

canvas.addEventListener("wheel", (event) => {
  event.preventDefault();
  const { left, top } = canvas.getBoundingClientRect();
  zoom(Math.exp(-event.deltaY / 500), event.clientX - left, event.clientY - top);
}, { passive: false });

let drag = { x: 0, y: 0, view };
canvas.addEventListener("dragstart", (event) => event.preventDefault());
canvas.addEventListener("pointerdown", (event) => (drag = { x: event.clientX, y: event.clientY, view }));
canvas.addEventListener("pointerenter", (event) => (drag = { x: event.clientX, y: event.clientY, view }));
canvas.addEventListener("pointermove", (event) => {
  const [dx, dy] = [event.clientX - drag.x, event.clientY - drag.y];
  if (event.buttons !== 1 || Math.hypot(dx, dy) < DRAG_MIN) return;
  // Pointer capture keeps the end of a drag from clicking the card below the pointer.
  canvas.setPointerCapture(event.pointerId);
  moved = true;
  show(drag.view.x + dx, drag.view.y + dy, view.scale);
});
