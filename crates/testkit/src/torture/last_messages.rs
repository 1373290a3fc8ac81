//! A publisher leaves while nobody is listening.
//!
//! `Delivery::Missed` doesn't say whose messages it stands for, so during the faults, the notice
//! for one loss hides the lack of another. This check has a quiet cluster to itself.

use grapevine_cluster::internals::Violation;

use crate::checker::Rule;
use crate::secs;
use crate::torture::run::Run;
use crate::torture::topics::RETENTION;

const TOPIC: &str = "farewell";

impl Run<'_> {
    /// Every subscriber has to get the publisher's last message, or `Missed`.
    pub(super) fn check_last_messages(&mut self) -> Result<(), Violation> {
        let mut subscribers = self.running();
        if self.torture.sharing.is_none() || subscribers.len() < 2 {
            return Ok(());
        }
        let id = subscribers.remove(self.processes.len() % subscribers.len());
        let topic_of =
            |id: usize| self.processes[id].node.topic(TOPIC).expect("the node is running");
        let topic = topic_of(id);
        let subscriptions: Vec<_> =
            subscribers.iter().map(|id| topic_of(*id).subscribe()).collect();
        // Its map may be full.
        if topic.publish("first").is_err() {
            return Ok(());
        }
        // The notices for earlier failures have to be out of the way.
        let quiet_time = RETENTION + self.intervals(10);
        self.engine().run_for(quiet_time)?;
        for subscription in &subscriptions {
            while subscription.try_recv().is_ok() {}
        }

        self.note(format_args!("lets process {id} publish and leave while its peers are paused"));
        for subscriber in &subscribers {
            self.sim.pause(self.processes[*subscriber].peer);
        }
        let was_accepted = topic.publish("last").is_ok();
        // Nobody can confirm this leave.
        let _ = self.processes[id].node.leave(secs(1));
        self.processes[id].ended = Some(self.now());
        let pause = self.intervals(4);
        self.engine().run_for(pause)?;
        for subscriber in &subscribers {
            self.sim.resume(self.processes[*subscriber].peer);
        }
        self.engine().run_for(quiet_time)?;

        for (subscriber, subscription) in subscribers.into_iter().zip(subscriptions) {
            let is_silent = was_accepted && subscription.try_recv().is_err();
            let problem =
                is_silent.then(|| format!("it has lost the last message of process {id}"));
            self.check(Rule::NoMessageIsLostSilently, subscriber, problem);
        }
        Ok(())
    }
}
