// The page's header, which says at a glance whether anything needs attention.

import { $, draw, element } from './dom.mjs';
import { counted, duration, plural, visible } from './format.mjs';
import { count, label } from './members.mjs';

/**
 * @typedef {import('./members.mjs').State} State
 * @typedef {import('./actions.mjs').ActionList} ActionList
 * @typedef {{name: string, number?: number, color?: string}} Counter
 */

/** @type {Record<string, string>} */
const HEALTH = {
  joined: 'joined', alone: 'alone: no other live members', joining: 'joining: waiting for the cluster state',
  isolated: 'isolated: cannot reach any other member', leaving: 'leaving',
  duplicate: "duplicate: another member had this node's name first",
};

/**
 * @param {State} state
 * @param {ActionList} actions
 */
export function drawSummary(state, actions) {
  const { cluster, health, members } = state;
  draw($('cluster'), cluster);
  $('cluster').dataset.title = `${visible(cluster)}: ${counted(members.length, 'member')}`;
  draw($('self'), `as ${members[0].name} sees it`);

  const labels = count(members.map(label));
  const doubted = present(['suspected', 'duplicate'].map(name => ({ name, number: labels.get(name), color: 'warning' })));
  const drained = members.filter(member => member.drained).length + state.orphaned_drains.length;
  const failures = failureCounters(actions);
  const counters = [
    { name: 'alive', number: labels.get('alive') },
    ...doubted,
    { name: 'failed', number: labels.get('failed'), color: labels.has('failed') ? 'bad' : '' },
    { name: 'left', number: labels.get('left') },
    ...present([{ name: 'drained', number: drained, color: 'warning' }]),
    ...failures,
    ...present([{ name: `${plural(actions.moving, 'action')} whose calls move to a fallback`, number: actions.moving, color: 'warning' }]),
    ...absenceCounters(actions),
    ...versionCounters(state),
  ];
  draw($('counts'), ...counters.map(counterItem));

  const doubts = keyDoubts(state);
  draw($('doubts'), ...doubts.map(doubt => element('li', {}, doubt)));

  const isFailing = failures.length > 0;
  const isWorking = ['joined', 'alone'].includes(health);
  const isMoving = actions.moving > 0;
  const needsAttention = isMoving || labels.has('failed') || doubted.length > 0 || doubts.length > 0;
  const trouble = isFailing ? ', and calls are failing' : isMoving && ', and calls are moving to a fallback';
  draw($('health'), HEALTH[health] || health, trouble);
  if (!isWorking || isFailing) $('health').className = 'bad';
  else $('health').className = needsAttention ? 'warning' : 'good';
}

/** @param {ActionList} actions */
function failureCounters({ failing, failed_calls: failed, unmatched_calls: unmatched, period_ms: period }) {
  const explained = present([
    { name: `failing ${plural(failing, 'action')}`, number: failing, color: 'bad' },
    { name: `${plural(unmatched, 'call')} that matched no action`, number: unmatched, color: 'bad' },
  ]);
  if (explained.length) return explained;
  // Only the totals have the calls for patterns beyond the service's limit.
  return present([{ name: `failed ${plural(failed, 'call')} in ${duration(period)}`, number: failed, color: 'bad' }]);
}

/** @param {ActionList} actions */
function absenceCounters({ absent, uncalled }) {
  return present([
    { name: `absent ${plural(absent, 'action')}`, number: absent, color: 'warning' },
    { name: `absent ${plural(uncalled, 'action')} with no calls at this agent`, number: uncalled, color: 'warning' },
  ]);
}

/** @param {State} state */
function versionCounters({ members }) {
  const versions = count(members.filter(member => member.state === 'alive').map(member => member.software));
  return versions.size > 1 ? [...versions].sort().map(([version, number]) => ({ name: `running ${version}`, number })) : [];
}

/** @param {State} state */
function keyDoubts({ stale, withheld }) {
  const doubts = [];
  if (stale) doubts.push(`This agent's shared keys may be stale, because ${stale}.`);
  if (withheld) {
    doubts.push(`This agent is withholding ${counted(withheld, 'saved key')} that the cluster may have deleted. `
      + 'Run `grapevine shared withheld` to decide.');
  }
  return doubts;
}

/** @param {Counter[]} counters */
const present = counters => counters.filter(counter => counter.number);

/** @param {Counter} counter */
function counterItem({ name, number = 0, color = '' }) {
  return element('div', { 'data-id': name }, element('dt', {}, name), element('dd', { class: color }, String(number)));
}
