// The study browser: finds studies with QIDO-RS and shows images with WADO-RS. Brightness and contrast are computed here, so that dragging
// needs no network.

const BASE = '/dicom-web';
const ROWS = 100;
const AHEAD = 4;
const KEPT = 200;

const $ = id => document.getElementById(id);
const element = (name, text, attributes = {}) => {
  const made = Object.assign(document.createElement(name), attributes);
  if (text !== undefined) made.textContent = text;
  return made;
};

const first = (set, tag) => set[tag]?.Value?.[0];
const text = (set, tag) => {
  const value = first(set, tag);
  return value === undefined || value === null ? '' : String(value);
};
const name = set => (first(set, '00100010')?.Alphabetic ?? '').split('^').filter(Boolean).join(', ') || '(no name)';
const day = value => value.replace(/^(\d{4})(\d\d)(\d\d)$/, '$1-$2-$3');

async function ask(path, kind = 'application/dicom+json') {
  const response = await fetch(path, { headers: { Accept: kind } });
  if (response.status === 401) location.reload();
  if (!response.ok) throw new Error((await response.json().catch(() => ({}))).error ?? response.statusText);
  return response;
}

// Studies

let offset = 0;

function conditions() {
  const query = new URLSearchParams();
  const from = $('from').value.replaceAll('-', ''), to = $('to').value.replaceAll('-', '');
  if (from || to) query.set('StudyDate', `${from}-${to}`);
  if ($('modality').value) query.set('ModalitiesInStudy', $('modality').value);
  return query;
}

async function find(again) {
  if (!again) {
    offset = 0;
    $('studies').replaceChildren();
  }
  const words = $('words').value.trim();
  // Digits are a number of a patient or an order, everything else a name.
  const attempts = !words ? [{}] : /\d/.test(words)
    ? [{ PatientID: words }, { AccessionNumber: words }, { PatientID: `${words}*` }]
    : [{ PatientName: words, fuzzymatching: 'true' }];
  $('note').textContent = 'Searching…';
  try {
    let found = [];
    for (const attempt of attempts) {
      const query = conditions();
      Object.entries(attempt).forEach(pair => query.set(...pair));
      query.set('limit', ROWS);
      query.set('offset', offset);
      found = await (await ask(`${BASE}/studies?${query}`)).json();
      if (found.length) break;
    }
    found.forEach(study => $('studies').append(row(study)));
    offset += found.length;
    $('note').textContent = offset ? '' : 'Nothing matches.';
    $('more').hidden = found.length < ROWS;
  } catch (error) {
    $('note').textContent = error.message;
  }
}

function row(study) {
  const made = element('tr', undefined, { tabIndex: 0 });
  const cells = [day(text(study, '00080020')), name(study), day(text(study, '00100030')), text(study, '00100020'),
    (study['00080061']?.Value ?? []).join(' '), text(study, '00081030')];
  cells.forEach(cell => made.append(element('td', cell)));
  made.append(element('td', text(study, '00201208'), { className: 'number' }));
  const show = () => {
    document.querySelectorAll('tr[aria-selected]').forEach(other => other.removeAttribute('aria-selected'));
    made.setAttribute('aria-selected', 'true');
    history.replaceState(null, '', `#${text(study, '0020000D')}`);
    open(study);
  };
  made.addEventListener('click', show);
  made.addEventListener('keydown', event => event.key === 'Enter' && show());
  return made;
}

// One study

const patient = set => JSON.stringify(['00100010', '00100020', '00100021'].map(tag => first(set, tag) ?? ''));
let opened = 0;

async function open(study) {
  // What was asked for before may come later: it belongs to another patient.
  const mine = ++opened;
  clear();
  const uid = text(study, '0020000D');
  $('study').hidden = false;
  $('title').textContent = `${name(study)} · ${day(text(study, '00080020'))} · ${text(study, '00081030')}`;
  $('safety').textContent = '';
  $('series').replaceChildren();
  safety(uid, mine);
  const found = await (await ask(`${BASE}/studies/${uid}/series`)).json();
  if (mine !== opened) return;
  const all = found.filter(series => patient(series) === patient(study));
  all.sort((a, b) => (first(a, '00200011') ?? 0) - (first(b, '00200011') ?? 0));
  all.forEach((series, at) => {
    const path = `${BASE}/studies/${uid}/series/${text(series, '0020000E')}`;
    const button = element('button');
    const picture = element('img', undefined, { src: `${path}/thumbnail`, alt: '', loading: 'lazy' });
    picture.addEventListener('error', () => { picture.style.visibility = 'hidden'; });
    button.append(picture, element('span', `${text(series, '00080060')} ${text(series, '0008103E')}`),
      element('span', `${text(series, '00201209')} images`));
    button.addEventListener('click', () => {
      document.querySelectorAll('#series button').forEach(other => other.setAttribute('aria-pressed', other === button));
      view(path, study);
    });
    $('series').append(button);
    if (at === 0) button.click();
  });
}

async function safety(uid, mine) {
  const told = await (await ask(`/api/studies/${uid}/placement`, 'application/json')).json();
  if (mine !== opened) return;
  const sites = Object.keys(told.shards_by_site).join(', ');
  const claims = Object.entries(told.survives).map(([claim, count]) => count === told.images ? claim : `${count} images: ${claim || 'nothing'}`);
  $('safety').textContent = `${told.images} images, ${(told.bytes / 1e6).toFixed(1)} MB, at sites ${sites}. `
    + `Survives the loss of ${claims.join(' · ')}. Receipt signed by ${told.receipt.signed_by}.`;
  $('safety').classList.toggle('weak', told.degraded > 0);
}

// Images

const viewer = { pages: [], at: 0, shift: null, pixels: new Map(), token: 0 };

function clear() {
  Object.assign(viewer, { pages: [], at: 0, shift: null, look: null, pixels: new Map(), token: viewer.token + 1 });
  $('canvas').width = $('canvas').height = 1;
  $('place').textContent = $('window').textContent = '';
}

async function view(path, study) {
  clear();
  const { token } = viewer;
  const response = await ask(`${path}/metadata`);
  let all = await response.json();
  if (token !== viewer.token) return;
  if (response.headers.has('Warning')) {
    const tags = first(study, '00100020') ? ['00100020', '00100021'] : ['00100010'];
    all = all.filter(image => tags.every(tag => !first(image, tag) || JSON.stringify(first(image, tag)) === JSON.stringify(first(study, tag))));
    $('note').textContent = 'This series has images of another patient, too. They are not shown.';
  }
  all.sort((a, b) => (first(a, '00200013') ?? 0) - (first(b, '00200013') ?? 0));
  viewer.pages = all.filter(image => first(image, '00280010')).flatMap(image => {
    const address = `${path}/instances/${text(image, '00080018')}/frames`;
    return Array.from({ length: Number(first(image, '00280008') ?? 1) }, (_, frame) => ({ image, address: `${address}/${frame + 1}` }));
  });
  viewer.at = Math.floor(viewer.pages.length / 2);
  if (viewer.pages.length) return show();
  $('place').textContent = 'This series has no pictures.';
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

function turn(steps) {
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

$('search').addEventListener('submit', event => { event.preventDefault(); find(); });
$('more').addEventListener('click', () => find(true));

// An address with a study's UID behind # shows that study.
async function named() {
  const uid = location.hash.slice(1);
  if (!/^[\d.]+$/.test(uid)) return;
  const [study] = await (await ask(`${BASE}/studies?StudyInstanceUID=${uid}`)).json();
  if (study) open(study);
  else $('note').textContent = `No study has the UID ${uid}.`;
}
addEventListener('hashchange', named);
find().then(named);

ask('/api/account').then(response => response.json()).then(({ subject, emergency, provider }) => {
  const person = subject.match(/^user\/(.*)/)?.[1];
  $('who').textContent = person ?? '';
  $('emergency').hidden = !emergency;
  $('sign-in').hidden = Boolean(person) || !provider;
  $('sign-out').hidden = subject === 'web/local';
});
