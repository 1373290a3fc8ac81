//! Recent answers, for requests that are repeated. After each reconnection, a client of Seneca 0.9
//! sends its first request again, with the same id. The action must not run twice.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};

use siphasher::sip128::SipHasher13;

use crate::lock::Mutex;
use crate::net::outbox::Outbox;
use crate::sync;

/// The number of answers that are kept.
const MAX_ANSWERS: usize = 4_096;
/// The total size of the kept answers, in bytes.
const MAX_BYTES: usize = 16 << 20;
/// A larger answer is not kept. If its request is repeated, it gets no answer, but does not run
/// again either.
const MAX_ANSWER_BYTES: usize = 1 << 20;
/// The number of connections that can wait for the same answer.
const MAX_WAITING: usize = 16;

/// The keyed hash of a request's name. Clients do not know the key, so they cannot construct
/// collisions.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key(u128);

pub(crate) struct Answers {
    state: Mutex<State>,
    hasher: SipHasher13,
}

#[derive(Default)]
struct State {
    answers: HashMap<Key, Answer>,
    oldest: VecDeque<Key>,
    bytes: usize,
}

enum Answer {
    /// The request is running, and was repeated on these connections.
    Awaited(Vec<Weak<Outbox>>),
    /// Empty if the request did not ask for an answer, or if that is too large.
    Given(Arc<Vec<u8>>),
}

impl Answers {
    pub(crate) fn new() -> Answers {
        let hasher = SipHasher13::new_with_keys(sync::unpredictable(), sync::unpredictable());
        Answers { state: Mutex::default(), hasher }
    }

    pub(crate) fn key(&self, name: &str) -> Key {
        Key(self.hasher.hash(name.as_bytes()).as_u128())
    }

    /// Returns whether a request is running or has run already. The connection then gets the same
    /// answer.
    pub(crate) fn is_repeated(&self, key: Key, outbox: &Arc<Outbox>) -> bool {
        let mut state = self.state.lock();
        let answer = match state.answers.get_mut(&key) {
            None => {
                state.answers.insert(key, Answer::Awaited(Vec::new()));
                return false;
            }
            Some(Answer::Awaited(waiting)) => {
                waiting.retain(|outbox| outbox.upgrade().is_some_and(|outbox| !outbox.is_closed()));
                // Keep the latest connections. The client has probably closed the older ones.
                if waiting.len() >= MAX_WAITING {
                    waiting.remove(0);
                }
                waiting.push(Arc::downgrade(outbox));
                return true;
            }
            Some(Answer::Given(answer)) => answer.clone(),
        };
        drop(state);
        if !answer.is_empty() {
            outbox.send_or_close(&answer);
        }
        true
    }

    /// Sends an answer to the connections that have repeated the request. Keeps it if the action
    /// was run. Otherwise the request runs when it is repeated again.
    pub(crate) fn finish(&self, key: Key, answer: &Arc<Vec<u8>>, was_run: bool) {
        let mut state = self.state.lock();
        let before = state.answers.remove(&key);
        if was_run {
            state.keep(key, answer);
        }
        drop(state);
        if let Some(Answer::Awaited(waiting)) = before
            && !answer.is_empty()
        {
            for outbox in waiting.iter().filter_map(Weak::upgrade) {
                outbox.send_or_close_by(answer, sync::now());
            }
        }
    }
}

impl State {
    /// Keeps an answer, and forgets the oldest answers that no longer fit.
    fn keep(&mut self, key: Key, answer: &Arc<Vec<u8>>) {
        let kept = if answer.len() <= MAX_ANSWER_BYTES { answer.clone() } else { Arc::default() };
        self.bytes += kept.len();
        self.oldest.push_back(key);
        self.answers.insert(key, Answer::Given(kept));
        while self.bytes > MAX_BYTES || self.oldest.len() > MAX_ANSWERS {
            let Some(oldest) = self.oldest.pop_front() else { break };
            if let Some(Answer::Given(answer)) = self.answers.remove(&oldest) {
                self.bytes -= answer.len();
            }
        }
    }
}
