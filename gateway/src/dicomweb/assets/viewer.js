// Shows images with WADO-RS, for the study browser and for shares. Brightness and contrast are computed here, so that dragging needs no
// network.

const AHEAD = 4;
const KEPT = 200;

export const $ = id => document.getElementById(id);
export const element = (name, text, attributes = {}) => {
  const made = Object.assign(document.createElement(name), attributes);
  if (text !== undefined) made.textContent = text;
  return made;
};

export const first = (set, tag) => set[tag]?.Value?.[0];
export const text = (set, tag) => {
  const value = first(set, tag);
  return value === undefined || value === null ? '' : String(value);
};
export const name = set => (first(set, '00100010')?.Alphabetic ?? '').split('^').filter(Boolean).join(', ') || '(no name)';
export const day = value => value.replace(/^(\d{4})(\d\d)(\d\d)$/, '$1-$2-$3');

/// What a page sends with each request, and what it does when it is not let in.
export const door = { headers: {}, refused: () => location.reload() };

export async function ask(path, kind = 'application/dicom+json') {
  const response = await fetch(path, { headers: { Accept: kind, ...door.headers } });
  if (response.status === 401) door.refused();
  if (!response.ok) throw new Error((await response.json().catch(() => ({}))).error ?? response.statusText);
  return response;
}

/// Adds the button of a series. The first one is shown at once.
export function offer(picture, series, images, show) {
  const button = element('button');
  button.append(picture, element('span', `${text(series, '00080060')} ${text(series, '0008103E')}`), element('span', Number(images) === 1 ? '1 image' : `${images} images`));
  button.addEventListener('click', () => {
    document.querySelectorAll('#series button').forEach(other => other.setAttribute('aria-pressed', other === button));
    show();
  });
  $('series').append(button);
  if ($('series').children.length === 1) button.click();
}

// Images

const viewer = { pages: [], at: 0, shift: null, pixels: new Map(), token: 0 };

export function clear() {
  Object.assign(viewer, { pages: [], at: 0, shift: null, look: null, pixels: new Map(), token: viewer.token + 1 });
  $('canvas').width = $('canvas').height = 1;
  $('place').textContent = $('window').textContent = '';
}

export async function view(path, study) {
  clear();
  const { token } = viewer;
  const response = await ask(`${path}/metadata`);
  let all = await response.json();
  if (token !== viewer.token) return;
  if (response.headers.has('Warning')) {
    const tags = first(study, '00100020') ? ['00100020', '00100021'] : ['00100010'];
    all = all.filter(image => tags.every(tag => !first(image, tag) || JSON.stringify(first(image, tag)) === JSON.stringify(first(study, tag))));
    $('note').textContent = 'This series also contains images of another patient. Those images are hidden.';
  }
  all.sort((a, b) => (first(a, '00200013') ?? 0) - (first(b, '00200013') ?? 0));
  viewer.pages = all.filter(image => first(image, '00280010')).flatMap(image => {
    const address = `${path}/instances/${text(image, '00080018')}/frames`;
    return Array.from({ length: Number(first(image, '00280008') ?? 1) }, (_, frame) => ({ image, address: `${address}/${frame + 1}` }));
  });
  viewer.at = Math.floor(viewer.pages.length / 2);
  if (viewer.pages.length) return show();
  $('place').textContent = 'This series contains no displayable images.';
}

/// Values of a page, or a finished picture where values mean colours.
function load(at) {
  const page = viewer.pages[at];
  if (!page) return null;
  if (!viewer.pixels.has(at)) {
    if (viewer.pixels.size > KEPT) viewer.pixels.delete(viewer.pixels.keys().next().value);
    viewer.pixels.set(at, fetchPage(page).catch(error => { viewer.pixels.delete(at); throw error; }));
  }
  return viewer.pixels.get(at);
}

async function fetchPage({ image, address }) {
  const bits = first(image, '00280100'), samples = first(image, '00280002') ?? 1;
  if (samples !== 1 || ![8, 16].includes(bits) || text(image, '00280004').startsWith('PALETTE')) {
    const response = await ask(`${address}/rendered`, 'image/jpeg');
    return { picture: await createImageBitmap(await response.blob()) };
  }
  const bytes = await (await ask(address, 'application/octet-stream')).arrayBuffer();
  const signed = first(image, '00280103') === 1;
  const Type = bits === 8 ? (signed ? Int8Array : Uint8Array) : signed ? Int16Array : Uint16Array;
  return { values: new Type(bytes, 0, Math.floor(bytes.byteLength / (bits / 8))) };
}

function usual(image, values) {
  const center = first(image, '00281050'), width = first(image, '00281051');
  if (Number.isFinite(center) && width > 0) return { center, width };
  const slope = first(image, '00281053') ?? 1, intercept = first(image, '00281052') ?? 0;
  let low = Infinity, high = -Infinity;
  for (const value of values) { if (value < low) low = value; if (value > high) high = value; }
  return { center: (low + high) / 2 * slope + intercept, width: Math.max(1, (high - low) * slope) };
}

async function show() {
  const at = viewer.at, page = viewer.pages[at];
  if (!page) return;
  $('place').textContent = `${at + 1} / ${viewer.pages.length}`;
  let loaded;
  try {
    loaded = await load(at);
  } catch (error) {
    if (viewer.pages[viewer.at] !== page) return;
    $('canvas').width = $('canvas').height = 1;
    $('window').textContent = error.message;
    return;
  }
  if (viewer.pages[viewer.at] !== page) return;
  const canvas = $('canvas'), context = canvas.getContext('2d');
  if (loaded.picture) {
    Object.assign(canvas, { width: loaded.picture.width, height: loaded.picture.height });
    context.drawImage(loaded.picture, 0, 0);
    $('window').textContent = '';
  } else {
    draw(canvas, context, page.image, loaded.values);
  }
  for (let step = 1; step <= AHEAD; step++) [at + step, at - step].forEach(next => load(next)?.catch(() => {}));
}

function draw(canvas, context, image, values) {
  const width = first(image, '00280011'), height = first(image, '00280010');
  const slope = first(image, '00281053') ?? 1, intercept = first(image, '00281052') ?? 0;
  const look = viewer.shift ?? usual(image, values);
  viewer.look = look;
  const inverse = text(image, '00280004') === 'MONOCHROME1';
  const low = (look.center - look.width / 2 - intercept) / slope, scale = 255 * slope / look.width;
  Object.assign(canvas, { width, height });
  const picture = context.createImageData(width, height);
  const pixels = new Uint32Array(picture.data.buffer);
  for (let at = 0; at < pixels.length; at++) {
    const shade = Math.max(0, Math.min(255, (values[at] - low) * scale)) | 0;
    const grey = inverse ? 255 - shade : shade;
    pixels[at] = 0xff000000 | grey << 16 | grey << 8 | grey;
  }
  context.putImageData(picture, 0, 0);
  $('window').textContent = `C ${Math.round(look.center)}  W ${Math.round(look.width)}`;
}

export function turn(steps) {
  viewer.at = Math.max(0, Math.min(viewer.pages.length - 1, viewer.at + steps));
  show();
}

$('viewer').addEventListener('wheel', event => {
  event.preventDefault();
  turn(Math.sign(event.deltaY));
}, { passive: false });
$('viewer').addEventListener('keydown', event => {
  const steps = { ArrowDown: 1, ArrowRight: 1, ArrowUp: -1, ArrowLeft: -1, PageDown: 10, PageUp: -10, Home: -Infinity, End: Infinity }[event.key];
  if (steps === undefined) return;
  event.preventDefault();
  turn(steps);
});
$('viewer').addEventListener('pointerdown', event => {
  const begun = viewer.look && { ...viewer.look }, x = event.clientX, y = event.clientY;
  if (!begun) return;
  const drag = move => {
    const step = Math.max(1, begun.width / 300);
    viewer.shift = { center: begun.center + (move.clientY - y) * step, width: Math.max(1, begun.width + (move.clientX - x) * step) };
    show();
  };
  const end = () => removeEventListener('pointermove', drag);
  addEventListener('pointermove', drag);
  addEventListener('pointerup', end, { once: true });
});
$('viewer').addEventListener('dblclick', () => { viewer.shift = null; show(); });
