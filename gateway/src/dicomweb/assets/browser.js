// The study browser: finds studies with QIDO-RS, and shows them in the viewer.

import { $, ask, clear, day, element, first, name, offer, text, view } from './viewer.js';

const BASE = '/dicom-web';
const ROWS = 100;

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
    $('note').textContent = offset ? '' : 'No studies found.';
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
  for (const series of all) {
    const path = `${BASE}/studies/${uid}/series/${text(series, '0020000E')}`;
    const picture = element('img', undefined, { src: `${path}/thumbnail`, alt: '', loading: 'lazy' });
    picture.addEventListener('error', () => { picture.style.visibility = 'hidden'; });
    offer(picture, series, text(series, '00201209'), () => view(path, study));
  }
}

async function safety(uid, mine) {
  const told = await (await ask(`/api/studies/${uid}/placement`, 'application/json')).json();
  if (mine !== opened) return;
  const sites = Object.keys(told.shards_by_site).join(', ');
  const instances = count => count === 1 ? '1 instance' : `${count} instances`;
  const claims = Object.entries(told.survives).map(([claim, count]) => {
    const tolerated = claim.replaceAll('; ', ', or ') || 'none';
    return count === told.images ? tolerated : `${tolerated} (${instances(count)})`;
  });
  $('safety').textContent = `${instances(told.images)}, ${(told.bytes / 1e6).toFixed(1)} MB. Sites: ${sites}. `
    + `Failures tolerated: ${claims.join(' · ')}. Receipt signed by ${told.receipt.signed_by}.`;
  $('safety').classList.toggle('weak', told.degraded > 0);
}

$('search').addEventListener('submit', event => { event.preventDefault(); find(); });
$('more').addEventListener('click', () => find(true));

// An address with a study's UID behind # shows that study.
async function named() {
  const uid = location.hash.slice(1);
  if (!/^[\d.]+$/.test(uid)) return;
  const [study] = await (await ask(`${BASE}/studies?StudyInstanceUID=${uid}`)).json();
  if (study) open(study);
  else $('note').textContent = `Study ${uid} was not found.`;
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
