//! Calls with their own settings.

mod all;
mod attempt;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine::Name;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::call::attempt::Attempt;
use crate::config::LONGEST;
use crate::context::{Context, Metadata};
use crate::error::{ActError, Failure, code};
use crate::message::{IntoMessage, Message, kind_of};
use crate::seneca::{Mode, json, random_name};
use crate::shared::Shared;
use crate::stats::count;
use crate::sync;

pub use all::Answer;

/// A call with its own settings. [`Service::call`](crate::Service::call) creates it.
///
/// ```no_run
/// # use grapevine_service::Service;
/// # use std::time::Duration;
/// # let service = Service::builder().start()?;
/// let price: serde_json::Value = service
///     .call("role:shop,cmd:price,id:7")
///     .timeout(Duration::from_millis(200))
///     .idempotent()
///     .send()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "a call is made by `send` or `tell`"]
pub struct Call<'a> {
    shared: &'a Arc<Shared>,
    message: Result<Message, ActError>,
    options: CallOptions,
    default: Option<Value>,
    custom: Result<Message, ActError>,
    context: Option<Context>,
}

/// The options of a call as data, for programs that receive them from elsewhere. The methods of
/// [`Call`] describe them.
///
/// With serde, all fields are optional, unknown ones are refused, and the timeout is `timeout_ms`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CallOptions {
    /// [`Call::timeout`].
    #[serde(rename = "timeout_ms", deserialize_with = "milliseconds")]
    pub timeout: Option<Duration>,
    /// [`Call::idempotent`].
    pub idempotent: bool,
    /// [`Call::shard`].
    #[serde(deserialize_with = "text_bytes")]
    pub shard: Option<Vec<u8>>,
    /// [`Call::to`].
    pub to: Option<Name>,
    /// [`Call::custom`].
    pub custom: Option<grapevine::Value>,
    /// [`Call::prior`].
    pub prior: bool,
    /// [`Call::detached`].
    pub detached: bool,
    /// [`Call::context`], by the [id](Context::id) of a call that waits in an
    /// [`Inbox`](crate::Inbox). If that call has ended, this one times out at once, unless it is
    /// detached.
    pub for_call: Option<u64>,
    /// The worker that makes the call, which can still reach its own
    /// [inboxes](crate::Service::worker_inbox) while they drain.
    pub worker: Option<u64>,
}

impl CallOptions {
    /// Adds the options that the message contains, and refuses options that contradict each other.
    fn take_directives(&mut self, message: &Message) -> Result<(), ActError> {
        let invalid = |name, value: &Value, expected| {
            ActError::InvalidMessage(format!("{name} is {value}, not {expected}"))
        };
        if let Some(value) = message.get("timeout$") {
            let timeout = value.as_f64().and_then(|ms| Duration::try_from_secs_f64(ms / 1e3).ok());
            let timeout = timeout.ok_or_else(|| invalid("timeout$", value, "milliseconds"))?;
            self.timeout = Some(timeout.min(self.timeout.unwrap_or(timeout)));
        }
        if let Some(value) = message.get("idempotent$") {
            let idempotent =
                value.as_bool().ok_or_else(|| invalid("idempotent$", value, "a boolean"))?;
            self.idempotent = self.idempotent || idempotent;
        }
        if self.shard.is_none()
            && let Some(value) = message.get("shard$")
        {
            let key = match value {
                Value::String(key) => key.clone(),
                Value::Number(key) => key.to_string(),
                _ => return Err(invalid("shard$", value, "a string or a number")),
            };
            self.shard = Some(key.into_bytes());
        }
        if self.shard.is_some() && self.to.is_some() {
            let problem = "`shard` and `to` each choose the provider; use one of them";
            return Err(ActError::InvalidMessage(problem.to_owned()));
        }
        Ok(())
    }
}

fn milliseconds<'de, D: Deserializer<'de>>(reader: D) -> Result<Option<Duration>, D::Error> {
    Ok(Option::deserialize(reader)?.map(Duration::from_millis))
}

fn text_bytes<'de, D: Deserializer<'de>>(reader: D) -> Result<Option<Vec<u8>>, D::Error> {
    Ok(Option::deserialize(reader)?.map(String::into_bytes))
}

impl fmt::Debug for Call<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { message, options, .. } = self;
        f.debug_struct("Call").field("message", message).field("options", options).finish()
    }
}

impl<'a> Call<'a> {
    pub(crate) fn new(shared: &'a Arc<Shared>, message: Result<Message, ActError>) -> Call<'a> {
        Call {
            shared,
            message,
            options: CallOptions::default(),
            default: None,
            custom: Ok(Message::new()),
            context: Context::current(),
        }
    }

    /// Sets all options at once.
    pub fn options(mut self, options: CallOptions) -> Self {
        if let Some(custom) = &options.custom {
            self.custom = serde_json::to_value(custom).unwrap_or_default().into_message();
        }
        if let Some(id) = options.for_call {
            self.context = self.shared.inboxes().iter().find_map(|inbox| inbox.context(id));
        }
        Call { options, ..self }
    }

    /// Sets the time that the call may take. If the message has a `timeout$` in milliseconds, the
    /// shorter one counts. Default:
    /// [`ServiceConfig::timeout`](crate::ServiceConfig::timeout).
    ///
    /// Inside a handler, the call gets no more time than the handler's own caller has left, unless
    /// it is [detached](Call::detached).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Frees the call from the deadline of the handler that makes it, for work that should go on
    /// even if that handler's caller has given up. It keeps the transaction and the custom data.
    pub fn detached(mut self) -> Self {
        self.options.detached = true;
        self
    }

    /// Declares that the action may run twice. The call then fails over to another provider if the
    /// connection breaks after the message was sent. Default: the `idempotent$` of the message.
    pub fn idempotent(mut self) -> Self {
        self.options.idempotent = true;
        self
    }

    /// Selects the provider by a key. Calls with the same key go to the same provider, from every
    /// node: the one that [`Node::owners`](grapevine::Node::owners) puts first among the
    /// providers.
    ///
    /// When a provider joins or leaves, only its share of the keys moves. If the provider of a key
    /// cannot be reached, the call goes to the next one. Default: the `shard$` of the message.
    pub fn shard(mut self, key: impl AsRef<[u8]>) -> Self {
        self.options.shard = Some(key.as_ref().to_vec());
        self
    }

    /// Sends the call to the member `peer` only, which may be the caller's own node. Default: any
    /// node that has the action.
    ///
    /// The call does not fail over to another node. After [`ActError::ConnectionLost`] or
    /// [`ActError::Unreachable`], choose another one yourself: a node that crashed still counts as
    /// alive for one to three intervals. If the node has no action for the message, the call fails
    /// with [`ActError::NotFound`].
    ///
    /// ```no_run
    /// # use grapevine_service::Service;
    /// # let service = Service::builder().start()?;
    /// let entries = service.node().find("load").into_iter();
    /// let loads = entries.filter_map(|it| Some((it.value.decode::<f64>().ok()?, it.peer)));
    /// if let Some((_, peer)) = loads.min_by(|a, b| a.0.total_cmp(&b.0)) {
    ///     let image: serde_json::Value = service.call("cmd:render,id:7").to(peer).send()?;
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn to(mut self, peer: impl Into<Name>) -> Self {
        self.options.to = Some(peer.into());
        self
    }

    /// Sets the result for the case that no node has the action: an object or an array. Default:
    /// the `default$` of the message, or [`ActError::NotFound`].
    pub fn default(mut self, result: Value) -> Self {
        self.default = Some(result);
        self
    }

    /// Attaches data to the call, an object such as `{"user": "anna"}`: Seneca's `custom$`. The
    /// handler reads it with [`Context::custom`]. The calls that it makes have the same data.
    pub fn custom(mut self, data: impl IntoMessage) -> Self {
        self.custom = data.into_message();
        self
    }

    /// Makes the call on behalf of a handler that runs on another thread. Default:
    /// [`Context::current`].
    pub fn context(mut self, context: &Context) -> Self {
        self.context = Some(context.clone());
        self
    }

    /// Passes the call of a handler on to the next best action: that of the next less specific
    /// pattern, on any node. Seneca calls it the prior action.
    ///
    /// Nodes that offer the pattern of the handler are skipped, because they have the same handler.
    /// This does not apply if this program does not accept calls. The next best action can then
    /// have the same pattern, on another node. A cache in front of a service works like this.
    ///
    /// ```
    /// # use grapevine_service::{Failure, Service};
    /// # let service = Service::builder().start()?;
    /// use serde_json::{Value, json};
    ///
    /// service.add("cmd:price", |message: Value| Ok(json!({"price": 10})))?;
    /// let inner = service.clone();
    /// service.add("cmd:price,region:eu", move |message: Value| {
    ///     let mut result: Value = inner.call(message).prior().send()?;
    ///     result["currency"] = json!("EUR");
    ///     Ok(result)
    /// })?;
    /// let price: Value = service.act("cmd:price,region:eu")?;
    /// assert_eq!(price, json!({"price": 10, "currency": "EUR"}));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Outside of a handler, `send` and `tell` return [`ActError::InvalidMessage`].
    pub fn prior(mut self) -> Self {
        self.options.prior = true;
        self
    }

    /// Makes the call, and waits for the result.
    ///
    /// # Errors
    /// Every [`ActError`].
    pub fn send<R: DeserializeOwned>(self) -> Result<R, ActError> {
        let shared = self.shared;
        let begun = sync::now();
        let outcome = self.prepare(Mode::Act, begun).and_then(|attempt| attempt.make());
        let result = outcome.and_then(|result| decode(&result));
        shared.counters.call_time.add(sync::now() - begun);
        count(&shared.counters.calls);
        if result.is_err() {
            count(&shared.counters.call_errors);
        }
        result
    }

    /// Calls every handler for the message, and returns the answer of each, like `serf query`.
    ///
    /// That includes the handlers of this program, and each worker behind an agent. The call returns
    /// when all have answered, or at its deadline. A handler that hangs, or a member that can't be
    /// reached, has an error as its answer.
    ///
    /// ```
    /// # use grapevine_service::Service;
    /// # let service = Service::builder().start()?;
    /// use serde_json::{Value, json};
    ///
    /// service.add("cmd:version", |_: Value| Ok(json!({"version": "1.4"})))?;
    /// for answer in service.call("cmd:version").send_all::<Value>()? {
    ///     match answer.result {
    ///         Ok(result) => println!("{} runs {}", answer.name, result["version"]),
    ///         Err(error) => println!("{} failed: {error}", answer.name),
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`ActError::NotFound`] if there is no handler, [`ActError::Stopped`], and
    /// [`ActError::InvalidMessage`], also for a call with [`Call::shard`] or [`Call::to`].
    pub fn send_all<R: DeserializeOwned>(self) -> Result<Vec<Answer<R>>, ActError> {
        let mut answers = Vec::new();
        for Answer { peer, name, result } in all::gather(self.prepare(Mode::ActAll, sync::now())?)?
        {
            answers.push(Answer { peer, name, result: result.and_then(|result| decode(&result)) });
        }
        Ok(answers)
    }

    /// Sends the message, and waits only until a handler has accepted it: the handler has started,
    /// or the message is in its [inbox](crate::Inbox). So a sender can't outrun its receivers.
    ///
    /// The timeout covers only this wait. An accepted message has ten minutes to run. A service
    /// outside of the cluster can't confirm a message, so it counts as accepted once it is sent.
    ///
    /// # Errors
    /// The same as for [`Call::send`], except for those of the handler.
    pub fn tell(self) -> Result<(), ActError> {
        self.prepare(Mode::Tell, sync::now())?.make()?;
        Ok(())
    }

    /// Like [`Call::tell`], but for every handler that [`Call::send_all`] would call. Returns their
    /// number. Seneca calls this the model `observe`.
    ///
    /// # Errors
    /// The same as for [`Call::send_all`], and the error of one handler if none has accepted the
    /// message. If only some have, it fails as [`ActError::Failed`] with the code `incomplete`. Its
    /// details have the number `sent`, and a list `failed` with an [`Answer`] for each of the rest.
    pub fn tell_all(self) -> Result<usize, ActError> {
        all::count_accepted(all::gather(self.prepare(Mode::TellAll, sync::now())?)?)
    }

    /// Combines the options with the directives in the message, which are its keys that end in `$`.
    fn prepare(self, mode: Mode, begun: Instant) -> Result<Attempt, ActError> {
        let Call { shared, message, mut options, default, custom, context } = self;
        let mut message = message?;
        options.take_directives(&message)?;
        let timeout = options.timeout.unwrap_or(shared.config.timeout).min(LONGEST);
        let timeout = timeout.min(inherited_timeout(&options, context.as_ref())?);
        let default = default.or_else(|| message.remove("default$"));
        if let Some(default) = &default {
            check_default(default)?;
        }
        let custom_directive = message.remove("custom$");
        let mut metadata = match &context {
            Some(context) if options.prior => metadata_for_prior(shared, context, &message),
            Some(context) => context.for_call(),
            None if options.prior => {
                let problem = "`prior` passes a call on, and there is none";
                return Err(ActError::InvalidMessage(problem.to_owned()));
            }
            None => Metadata { transaction: random_name().into(), ..Metadata::default() },
        };
        if let Some(custom) = merge_custom(context.as_ref(), custom?, custom_directive)? {
            metadata.custom = Some(custom.into());
        }
        message.retain(|key, _| !key.ends_with('$'));
        let message = serde_json::to_string(&message)
            .map_err(|error| ActError::InvalidMessage(error.to_string()))?;
        Ok(Attempt {
            shared: shared.clone(),
            message: message.into(),
            metadata,
            context,
            caller: options.worker,
            timeout,
            deadline: begun + timeout,
            mode,
            idempotent: options.idempotent,
            shard: options.shard,
            to: options.to,
            default,
        })
    }
}

/// Returns the most time that a call gets because a handler makes it.
fn inherited_timeout(
    options: &CallOptions,
    context: Option<&Context>,
) -> Result<Duration, ActError> {
    let is_nested = context.is_some() || options.for_call.is_some();
    if options.detached || !is_nested {
        return Ok(LONGEST);
    }
    let time_left = context.map(Context::time_left).filter(|time| !time.is_zero());
    time_left.ok_or_else(|| {
        let text = "the call was not made, because the call that it is part of has already ended; \
                    make it `detached` if it should run anyway";
        ActError::Failed(Failure::new(code::TIMED_OUT, text).received(true))
    })
}

fn decode<R: DeserializeOwned>(result: &str) -> Result<R, ActError> {
    json::check(result).map_err(ActError::InvalidResult)?;
    serde_json::from_str(result).map_err(|error| ActError::InvalidResult(error.to_string()))
}

fn check_default(default: &Value) -> Result<(), ActError> {
    if default.is_object() || default.is_array() {
        return Ok(());
    }
    let problem = format!("default$ must be an object or an array, and is {}", kind_of(default));
    Err(ActError::InvalidMessage(problem))
}

/// Returns the metadata of a call that a handler passes on, so that its own action is skipped.
fn metadata_for_prior(shared: &Shared, context: &Context, message: &Message) -> Metadata {
    let mut metadata = context.for_prior();
    let own = context.pattern();
    metadata.passed_here.push(own.clone());
    let offered = shared.offered_as(own);
    if !offered.is_empty() {
        metadata.passed.push(own.clone());
    }
    // With `pins`, other members know the action by these patterns.
    for pattern in offered {
        if pattern != *own && pattern.matches(message) {
            metadata.passed.push(pattern);
        }
    }
    metadata
}

/// Merges the custom data of the context, the option and the directive `custom$` into one JSON
/// object, in which later sources win. Returns `None` if the call adds nothing to its context.
fn merge_custom(
    context: Option<&Context>,
    option: Message,
    directive: Option<Value>,
) -> Result<Option<String>, ActError> {
    let mut added = option;
    match directive {
        None => {}
        Some(Value::Object(directive)) => added.extend(directive),
        Some(other) => {
            let problem = format!("custom$ must be an object, and is {}", kind_of(&other));
            return Err(ActError::InvalidMessage(problem));
        }
    }
    if added.is_empty() {
        return Ok(None);
    }
    let mut merged = context.map(Context::custom).unwrap_or_default();
    merged.extend(added);
    let text = Value::Object(merged).to_string();
    json::check(&text).map_err(ActError::InvalidMessage)?;
    Ok(Some(text))
}
