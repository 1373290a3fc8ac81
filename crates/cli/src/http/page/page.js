// Polls the agent, and keeps the filters and the open dialog in the URL, so that it can be shared.
// Each update replaces all data, so nothing is left over when the agent restarts.

import { drawWarning, get, reportFailure, reportSuccess, stopwatch } from './agent.mjs';
import { $, draw } from './dom.mjs';
import { drawEvents } from './events.mjs';
import { clearMember, drawHead, drawMembers, loadMember } from './members.mjs';
import { loadHistory, loadShared } from './shared.mjs';
import { toggleValue } from './values.mjs';

const CONTROLS = ['filter', 'offers', 'state', 'keys', 'shared'];

let openMember = '';
let openHistory = '';
let updates = 0;

async function update() {
  const number = ++updates;
  const age = stopwatch();
  const offers = $('offers').value.trim();
  const keys = $('keys').value.split(/[\s,]+/).join();
  try {
    const [state, drawShared, ...dialogs] = await Promise.all([
      get('state', { filter: $('filter').value, keys, offers, kind: $('kind').value }),
      loadShared($('shared').value),
      openMember && loadMember(openMember),
      openHistory && loadHistory(openHistory),
    ]);
    // Another update has overtaken this one.
    if (number !== updates) return;
    drawHead(state);
    drawMembers(state, $('state').value, offers);
    drawEvents(state);
    drawShared(state.health === 'joining');
    for (const drawDialog of dialogs.filter(Boolean)) drawDialog();
    reportSuccess(age);
  } catch (error) {
    if (number === updates) reportFailure(error);
  }
}

async function run() {
  for (;;) {
    // A hidden page sends no requests.
    if (!document.hidden) await update();
    await new Promise(done => setTimeout(done, 1000));
  }
}

function viewChanged() {
  const chosen = [...CONTROLS.map(id => [id, $(id).value]), ['history', openHistory]];
  const url = new URL(location.href);
  url.search = new URLSearchParams(chosen.filter(([, value]) => value));
  url.hash = openMember.replaceAll('%', '%25');
  history.replaceState(null, '', url);
  update();
}

function showMember(peer) {
  openMember = peer;
  clearMember(peer, 'Loading…');
  $('member').showModal();
}

function showHistory(key) {
  openHistory = key;
  draw($('history-title'), `History of ${key}`);
  draw($('history-info'), 'Loading…');
  draw($('history-changes'));
  $('history').showModal();
}

function memberInUrl() {
  const text = location.hash.slice(1);
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

const query = new URLSearchParams(location.search);
for (const id of CONTROLS) {
  $(id).value = query.get(id) || '';
  $(id).addEventListener('input', viewChanged);
}
$('kind').addEventListener('change', update);
$('member').addEventListener('close', () => {
  openMember = '';
  viewChanged();
});
$('history').addEventListener('close', () => {
  openHistory = '';
  viewChanged();
});
document.addEventListener('click', event => {
  const target = event.target.closest('[data-member], [data-history], [data-expand]');
  if (!target) return;
  event.preventDefault();
  const { member, history: key, expand } = target.dataset;
  if (member) showMember(member);
  if (key) showHistory(key);
  if (expand) toggleValue(expand);
  viewChanged();
});
document.addEventListener('visibilitychange', () => {
  drawWarning();
  if (!document.hidden) update();
});
if (location.hash) showMember(memberInUrl());
if (query.get('history')) showHistory(query.get('history'));
setInterval(drawWarning, 500);
run();
