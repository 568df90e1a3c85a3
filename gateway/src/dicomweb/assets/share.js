// The page of a share. Its secret stands behind # in the address, which a browser sends to nobody.

import { $, ask, day, door, element, first, name, offer, text, turn, view } from './viewer.js';

// How often an open page asks whether the share has ended.
const LOOK_EVERY_MS = 10_000;

const size = bytes => bytes < 1e9 ? `${Math.ceil(bytes / 1e6)} MB` : `${(bytes / 1e9).toFixed(1)} GB`;
const failed = error => { $('note').textContent = error.message; };

function present(secret, { by, until, download, uid, bytes, series }) {
  const study = series[0].attributes, born = day(text(study, '00100030'));
  const end = new Date(until).toLocaleString(undefined, { dateStyle: 'long', timeStyle: 'short' });
  $('terms').textContent = `Shared by ${by.replace(/^\w+\//, '')}. Available until ${end}. All access is logged.`;
  $('title').textContent = [name(study), born && `born ${born}`, day(text(study, '00080020')), text(study, '00081030')].filter(Boolean).join(' · ');
  $('secret').value = secret;
  $('save').textContent = `Download (ZIP, ${size(bytes)})`;
  $('download').hidden = !download;
  $('note').textContent = '';
  $('asking').hidden = true;
  $('study').hidden = false;
  $('series').replaceChildren();
  series.sort((a, b) => (first(a.attributes, '00200011') ?? 0) - (first(b.attributes, '00200011') ?? 0));
  for (const one of series) {
    const path = `/share/studies/${uid}/series/${one.uid}`, picture = element('img', undefined, { alt: '' });
    // A picture that the browser fetched by itself would come without the secret.
    ask(`${path}/thumbnail`, 'image/jpeg').then(response => response.blob())
      .then(blob => { picture.src = URL.createObjectURL(blob); }, () => { picture.style.visibility = 'hidden'; });
    offer(picture, one.attributes, one.images, () => view(path, study).catch(failed));
  }
}

const closed = () => location.replace('/share/closed');

async function open(secret, refused) {
  Object.assign(door, { headers: { Authorization: `Bearer ${encodeURIComponent(secret)}` }, refused });
  const told = await (await ask('/share/study', 'application/json')).json();
  door.refused = closed;
  setInterval(() => ask('/share/state').catch(() => {}), LOOK_EVERY_MS);
  present(secret, told);
}

$('back').addEventListener('click', () => turn(-1));
$('on').addEventListener('click', () => turn(1));
addEventListener('hashchange', () => location.reload());

// A code is the end of the secret, which the link lacks.
const link = location.hash.slice(1);
if (link.endsWith('-code')) {
  $('note').textContent = '';
  $('asking').hidden = false;
  $('code').focus();
  $('asking').addEventListener('submit', event => {
    event.preventDefault();
    $('wrong').hidden = true;
    open(link + $('code').value.replace(/\D/g, ''), () => { $('wrong').hidden = false; }).catch(error => $('wrong').hidden && failed(error));
  });
} else {
  open(link, closed).catch(failed);
}
