// Polls the agent, and keeps the filters and the open dialog in the URL, so that it can be shared.
// Each update replaces all data, so nothing is left over when the agent restarts.

import { drawActions, expandedAction, toggleProviders } from './actions.mjs';
import { drawWarning, get, reportFailure, reportSuccess, stopwatch } from './agent.mjs';
import { $, draw } from './dom.mjs';
import { drawEvents } from './events.mjs';
import { readField } from './fields.mjs';
import { clearMember, drawMembers, loadMember } from './members.mjs';
import { loadHistory, loadShared } from './shared.mjs';
import { drawSummary } from './summary.mjs';
import { toggleValue } from './values.mjs';

const CONTROLS = ['action', 'action-state', 'filter', 'offers', 'state', 'keys', 'shared', 'kind'];
const DEFAULTS = { kind: 'members' };

let openMember = '';
let openHistory = '';
let updates = 0;

async function update() {
  const number = ++updates;
  const age = stopwatch();
  const offers = readField('offers').trim();
  const keys = readField('keys').split(/[\s,]+/).join();
  try {
    const [state, actions, drawShared, ...dialogs] = await Promise.all([
      get('state', { filter: readField('filter'), keys, offers, kind: $('kind').value }),
      get('actions', { search: readField('action'), state: $('action-state').value, expanded: expandedAction }),
      loadShared(readField('shared')),
      openMember && loadMember(openMember),
      openHistory && loadHistory(openHistory),
    ]);
    // Another update has overtaken this one.
    if (number !== updates) return;
    drawSummary(state, actions);
    drawActions(actions, state.members);
    drawMembers(state, $('state').value, readField('filter'), offers);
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

// The URL is relative, because the history refuses one that lacks the page's `user:TOKEN@`.
function viewUrl() {
  const chosen = [...CONTROLS.map(id => [id, readField(id)]), ['history', openHistory]];
  const query = String(new URLSearchParams(chosen.filter(([id, value]) => value && value !== DEFAULTS[id])));
  return location.pathname + (query && `?${query}`) + (openMember && `#${openMember.replaceAll('%', '%25')}`);
}

function viewChanged() {
  history.replaceState(history.state, '', viewUrl());
  update();
}

function readUrl() {
  const query = new URLSearchParams(location.search);
  for (const id of CONTROLS) {
    $(id).value = query.get(id) ?? '';
    // A list has no value if the URL names none of its options.
    $(id).value ||= DEFAULTS[id] ?? '';
  }
  showMember(memberInUrl());
  showHistory(query.get('history') ?? '');
}

// A dialog has its own entry in the browser's history, so that Back closes it.
function dialogOpened() {
  history.pushState({ isDialog: true }, '', viewUrl());
  update();
}

function dialogClosed() {
  if (history.state?.isDialog) history.back();
  else viewChanged();
}

// Back returns to the view that had the link.
function fillIn(id, value) {
  $(id).value = value;
  showMember('');
  history.pushState(null, '', viewUrl());
  $(id).scrollIntoView({ block: 'nearest' });
}

// An empty name closes the dialog.
function showMember(peer) {
  openMember = peer;
  clearMember(peer, 'Loading…');
  setOpen($('member'), peer);
}

function showHistory(key) {
  openHistory = key;
  draw($('history-title'), `History of ${key}`);
  draw($('history-info'), 'Loading…');
  draw($('history-changes'));
  setOpen($('history'), key);
}

function setOpen(dialog, subject) {
  if (!subject) dialog.close();
  else if (!dialog.open) dialog.showModal();
}

function memberInUrl() {
  const text = location.hash.slice(1);
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

for (const id of CONTROLS) $(id).addEventListener('input', viewChanged);
// These events also follow Back, which has already changed the URL.
$('member').addEventListener('close', () => {
  if (!openMember || $('member').open) return;
  openMember = '';
  dialogClosed();
});
$('history').addEventListener('close', () => {
  if (!openHistory || $('history').open) return;
  openHistory = '';
  dialogClosed();
});
window.addEventListener('popstate', () => {
  readUrl();
  update();
});
document.addEventListener('click', event => {
  const target = event.target.closest('[data-member], [data-history], [data-expand], [data-providers], [data-field]');
  if (!target) return;
  event.preventDefault();
  const { member, history: key, expand, providers, field, value } = target.dataset;
  if (member) showMember(member);
  if (key) showHistory(key);
  if (expand) toggleValue(expand);
  if (providers) toggleProviders(providers);
  if (field) fillIn(field, value);
  if (member || key) dialogOpened();
  else update();
});
document.addEventListener('visibilitychange', () => {
  drawWarning();
  if (!document.hidden) update();
});
readUrl();
setInterval(drawWarning, 500);
run();
