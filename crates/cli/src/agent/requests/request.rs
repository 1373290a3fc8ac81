//! The requests of the line protocol, and how they are parsed.

use std::fmt::Display;

use grapevine_service::json;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use strum::{EnumDiscriminants, EnumString, IntoStaticStr, VariantNames};

use crate::agent::requests::calls::{Act, CallKind};
use crate::agent::requests::copy::SharedCopy;
use crate::agent::requests::import::Import;
use crate::agent::requests::joining::WhenJoined;
use crate::agent::requests::keyring;
use crate::agent::requests::{answer, offers, routes, shared, size, streams, withheld};
use crate::agent::state::key_file::Change;
use crate::agent::state::{own_keys, resume};
use crate::lines::Line;
use crate::protocol::{Fields, Json, NoFields, ReplyError, bad_fields, fields_of};

/// No request has half as many fields.
const MAX_FIELDS: usize = 64;

/// Everything that a client can ask for. The `do` field holds the variant's name in snake case.
///
/// This doesn't use `#[serde(tag = "do")]`, which buffers the fields. That would break `RawValue`,
/// and leave copies of encryption keys in memory.
#[derive(EnumDiscriminants)]
#[strum_discriminants(
    name(Kind),
    derive(EnumString, IntoStaticStr, VariantNames),
    strum(serialize_all = "snake_case")
)]
pub enum Request {
    Set(answer::Set),
    Update(answer::Update),
    Delete(answer::Delete),
    Get(WhenJoined<answer::Get>),
    Find(WhenJoined<answer::Find>),
    Keys(WhenJoined<answer::Keys>),
    Members(WhenJoined<answer::Members>),
    Owners(WhenJoined<answer::Owners>),
    Ping(answer::Ping),
    Join(answer::Join),
    WaitJoined(answer::WaitJoined),
    Services(WhenJoined<answer::Services>),
    Route(WhenJoined<routes::Route>),
    Retire(routes::Retire),
    DrainMember(routes::DrainMember),
    UndrainMember(routes::UndrainMember),
    Stats,
    Health,
    Metrics,
    Events(streams::Events),
    Watch(streams::Watch),
    Act(Box<Act>),
    ActAll(Box<Act>),
    TellAll(Box<Act>),
    WaitFor(answer::WaitFor),
    Serve(offers::Serve),
    Private(offers::Private),
    Withdraw(offers::Withdraw),
    Reply(offers::CallReply),
    Announce(answer::Announce),
    Resume(resume::Resume),
    Restore(own_keys::Restore),
    Known(resume::Known),
    SharedSet(shared::Set),
    SharedDelete(shared::Delete),
    SharedGet(WhenJoined<shared::Get>),
    SharedList(WhenJoined<shared::List>),
    SharedHistory(WhenJoined<shared::Get>),
    SharedLost(WhenJoined<shared::List>),
    SharedWatch(streams::SharedWatch),
    SharedCopy(SharedCopy),
    SharedExport(shared::Export),
    SharedImport(Import),
    SharedImportRecords(routes::ImportRecords),
    SharedWithheld,
    SharedWithheldKeep(withheld::Decision),
    SharedWithheldDrop(withheld::Decision),
    Publish(shared::Publish),
    Subscribe(streams::Subscribe),
    Forget(WhenJoined<answer::Forget>),
    Keyring(WhenJoined<keyring::List>),
    KeyringAdd(WhenJoined<Change>),
    KeyringUse(WhenJoined<Change>),
    KeyringRemove(WhenJoined<Change>),
    KeyringEncryption(WhenJoined<Change>),
    KeyringOff(WhenJoined<Change>),
    Cancel(Cancel),
    Drain(Drain),
    Leave,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cancel {
    pub request: Box<RawValue>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    pub timeout_ms: u64,
}

/// A request, or as much as is known about one that can't be read.
pub struct RequestLine {
    pub id: Box<RawValue>,
    /// Whether the line is meant to make a call.
    pub is_call: bool,
    /// Whether it is meant to write shared keys.
    pub is_shared_write: bool,
    /// The call that a `reply` is for.
    pub replies_to: Option<u64>,
    pub request: Result<Request, ReplyError>,
    /// An estimate of the memory that the request takes.
    pub bytes: usize,
}

/// Reserves the memory for parsing a request's lists and objects, or refuses the request.
pub type Reserve<'a> = &'a mut dyn FnMut(usize) -> Result<(), ReplyError>;

/// A request whose fields have not been parsed yet.
struct Unparsed<'a> {
    id: Box<RawValue>,
    kind: Result<Kind, ReplyError>,
    replies_to: Option<u64>,
    fields: Fields<'a>,
}

impl Request {
    fn parse(kind: Kind, fields: Fields<'_>) -> Result<Request, ReplyError> {
        let name: &str = kind.into();
        let call = |kind, fields| Act::parse(kind, name, fields).map(Box::new);
        let change = |fields, parse| WhenJoined::parse_with(name, fields, parse);
        if matches!(kind, Kind::SharedSet | Kind::SharedDelete) {
            shared::check_version_is_not_null(name, &fields)?;
        }
        Ok(match kind {
            Kind::Set => {
                Request::Set(with_value(name, fields, |it: &mut answer::Set| &mut it.value)?)
            }
            Kind::Update => Request::Update(answer::Update::parse(name, fields)?),
            Kind::Delete => Request::Delete(fields_of(name, fields)?),
            Kind::Get => Request::Get(WhenJoined::parse(name, fields)?),
            Kind::Find => Request::Find(WhenJoined::parse_with(name, fields, answer::Find::parse)?),
            Kind::Keys => Request::Keys(WhenJoined::parse(name, fields)?),
            Kind::Members => Request::Members(WhenJoined::parse(name, fields)?),
            Kind::Owners => Request::Owners(WhenJoined::parse(name, fields)?),
            Kind::Ping => Request::Ping(fields_of(name, fields)?),
            Kind::Join => Request::Join(fields_of(name, fields)?),
            Kind::WaitJoined => Request::WaitJoined(fields_of(name, fields)?),
            Kind::Retire => Request::Retire(fields_of(name, fields)?),
            Kind::Route => {
                Request::Route(WhenJoined::parse_with(name, fields, routes::Route::parse)?)
            }
            Kind::DrainMember => Request::DrainMember(fields_of(name, fields)?),
            Kind::UndrainMember => Request::UndrainMember(fields_of(name, fields)?),
            Kind::Private => Request::Private(fields_of(name, fields)?),
            Kind::Services => Request::Services(WhenJoined::parse(name, fields)?),
            Kind::Stats => fields_of(name, fields).map(|NoFields {}| Request::Stats)?,
            Kind::Health => fields_of(name, fields).map(|NoFields {}| Request::Health)?,
            Kind::Metrics => fields_of(name, fields).map(|NoFields {}| Request::Metrics)?,
            Kind::Events => Request::Events(fields_of(name, fields)?),
            Kind::Watch => Request::Watch(fields_of(name, fields)?),
            Kind::Act => Request::Act(call(CallKind::Act, fields)?),
            Kind::ActAll => Request::ActAll(call(CallKind::ActAll, fields)?),
            Kind::TellAll => Request::TellAll(call(CallKind::TellAll, fields)?),
            Kind::WaitFor => Request::WaitFor(fields_of(name, fields)?),
            Kind::Serve => Request::Serve(fields_of(name, fields)?),
            Kind::Withdraw => Request::Withdraw(fields_of(name, fields)?),
            Kind::Reply => Request::Reply(fields_of(name, fields)?),
            Kind::Announce => {
                Request::Announce(with_value(name, fields, |it: &mut answer::Announce| {
                    &mut it.value
                })?)
            }
            Kind::Resume => Request::Resume(fields_of(name, fields)?),
            Kind::Restore => Request::Restore(own_keys::Restore::parse(name, fields)?),
            Kind::Known => Request::Known(resume::Known::parse(name, fields)?),
            Kind::SharedSet => {
                Request::SharedSet(with_value(name, fields, |it: &mut shared::Set| &mut it.value)?)
            }
            Kind::SharedDelete => Request::SharedDelete(fields_of(name, fields)?),
            Kind::SharedGet => Request::SharedGet(WhenJoined::parse(name, fields)?),
            Kind::SharedList => Request::SharedList(WhenJoined::parse(name, fields)?),
            Kind::SharedHistory => Request::SharedHistory(WhenJoined::parse(name, fields)?),
            Kind::SharedLost => Request::SharedLost(WhenJoined::parse(name, fields)?),
            Kind::SharedCopy => Request::SharedCopy(fields_of(name, fields)?),
            Kind::SharedWatch => Request::SharedWatch(fields_of(name, fields)?),
            Kind::SharedExport => Request::SharedExport(fields_of(name, fields)?),
            Kind::SharedImportRecords => Request::SharedImportRecords(fields_of(name, fields)?),
            Kind::SharedImport => Request::SharedImport(fields_of(name, fields)?),
            Kind::SharedWithheld => {
                fields_of(name, fields).map(|NoFields {}| Request::SharedWithheld)?
            }
            Kind::SharedWithheldKeep => Request::SharedWithheldKeep(fields_of(name, fields)?),
            Kind::SharedWithheldDrop => Request::SharedWithheldDrop(fields_of(name, fields)?),
            Kind::Publish => {
                Request::Publish(with_value(name, fields, |it: &mut shared::Publish| {
                    &mut it.value
                })?)
            }
            Kind::Subscribe => Request::Subscribe(fields_of(name, fields)?),
            Kind::Forget => Request::Forget(WhenJoined::parse(name, fields)?),
            Kind::Keyring => {
                Request::Keyring(WhenJoined::parse_with(name, fields, keyring::List::parse)?)
            }
            Kind::KeyringAdd => Request::KeyringAdd(change(fields, Change::add_keys)?),
            Kind::KeyringUse => Request::KeyringUse(change(fields, Change::use_key)?),
            Kind::KeyringRemove => Request::KeyringRemove(change(fields, Change::remove_key)?),
            Kind::KeyringEncryption => {
                Request::KeyringEncryption(change(fields, Change::encryption)?)
            }
            Kind::KeyringOff => Request::KeyringOff(change(fields, Change::off)?),
            Kind::Cancel => Request::Cancel(fields_of(name, fields)?),
            Kind::Drain => Request::Drain(fields_of(name, fields)?),
            Kind::Leave => fields_of(name, fields).map(|NoFields {}| Request::Leave)?,
        })
    }
}

impl RequestLine {
    /// Parses a line. If it was cut off, `too_long` gets a suitable error code and explains why.
    pub fn parse(
        line: Line<'_>,
        too_long: impl FnOnce(&'static str) -> ReplyError,
        reserve: Reserve<'_>,
    ) -> RequestLine {
        let bytes = match line {
            Line::Bytes(bytes) => bytes,
            Line::TooLong { start } => {
                let line = Unparsed::of(first_fields(start));
                let problem = too_long(line.code_if_too_long());
                return line.refuse(problem);
            }
        };
        let is_altered = json::has_lone_surrogate(bytes)
            && !is_call_with_cut_text(bytes)
            && json::replace_lone_surrogates(bytes);
        let line = match object(bytes) {
            Ok(fields) => Unparsed::of(fields),
            Err(problem) => return Unparsed::of(first_fields(bytes)).refuse(problem),
        };
        // Seneca programs expect their calls to go through with lone surrogates, but a key or a
        // value must not be stored as something else.
        if is_altered && !line.is_call() && line.replies_to.is_none() {
            return line.refuse(grapevine_cluster::Error::encode(json::LONE_SURROGATE).into());
        }
        match line.reserve(reserve) {
            Ok(bytes) => line.parse(bytes),
            Err(problem) => line.refuse(problem),
        }
    }
}

impl<'a> Unparsed<'a> {
    fn of(mut fields: Fields<'a>) -> Unparsed<'a> {
        let id = serde_json::from_str::<Box<RawValue>>(fields.remove("id").unwrap_or("null"));
        let name: Result<String, _> = match fields.remove("do") {
            Some(name) => serde_json::from_str(name).map_err(|_| bad("`do` is not a string")),
            None => Err(bad(format!("missing field `do`; {}", list_requests()))),
        };
        let is_unnamed = name.is_err();
        let kind = name.and_then(|name| name.parse().map_err(|_| unknown(&name)));
        let may_be_reply = is_unnamed || matches!(kind, Ok(Kind::Reply));
        let call = fields.get("call").filter(|_| may_be_reply);
        let replies_to = call.and_then(|call| call.parse().ok());
        match id {
            Ok(id) => Unparsed { id, kind, replies_to, fields },
            Err(error) => {
                let kind = Err(bad_fields("`id`", &error));
                Unparsed { id: Box::default(), kind, replies_to, fields }
            }
        }
    }

    fn is_call(&self) -> bool {
        matches!(self.kind, Ok(Kind::Act | Kind::ActAll | Kind::TellAll))
    }

    fn is_shared_write(&self) -> bool {
        matches!(
            self.kind,
            Ok(Kind::SharedSet
                | Kind::SharedDelete
                | Kind::SharedImport
                | Kind::SharedImportRecords
                | Kind::Retire
                | Kind::DrainMember
                | Kind::UndrainMember)
        )
    }

    /// The code that the request would get if it were too large, but just fit into a line.
    fn code_if_too_long(&self) -> &'static str {
        match self.kind {
            _ if self.is_call() => "message_too_large",
            Ok(
                Kind::Set
                | Kind::Update
                | Kind::Announce
                | Kind::SharedSet
                | Kind::SharedImport
                | Kind::Publish,
            ) => "value_too_large",
            _ => "bad_request",
        }
    }

    /// Reserves the memory for the request's items, and returns the size of the whole request.
    fn reserve(&self, reserve: Reserve<'_>) -> Result<usize, ReplyError> {
        let kind = self.kind.clone()?;
        let Some(item_bytes) = size::item_bytes(&self.fields) else {
            let code = if kind == Kind::Update { "update_too_large" } else { "bad_request" };
            let name: &str = kind.into();
            let text =
                format!("{name}: the request has over {} items; send fewer", size::MAX_ITEMS);
            return Err(ReplyError::new(code, text));
        };
        reserve(item_bytes)?;
        Ok(item_bytes + self.fields.values().map(|value| value.len()).sum::<usize>())
    }

    fn parse(self, bytes: usize) -> RequestLine {
        let is_call = self.is_call();
        let is_shared_write = self.is_shared_write();
        let Unparsed { id, kind, replies_to, fields } = self;
        let request = kind.and_then(|kind| Request::parse(kind, fields));
        RequestLine { id, is_call, is_shared_write, replies_to, request, bytes }
    }

    fn refuse(self, problem: ReplyError) -> RequestLine {
        let is_call = self.is_call();
        let is_shared_write = self.is_shared_write();
        let Unparsed { id, replies_to, .. } = self;
        RequestLine { id, is_call, is_shared_write, replies_to, request: Err(problem), bytes: 0 }
    }
}

/// Like [`fields_of`], for a request with a `value`, which is large enough not to be scanned twice.
fn with_value<T: DeserializeOwned>(
    name: &str,
    mut fields: Fields<'_>,
    place: fn(&mut T) -> &mut Json,
) -> Result<T, ReplyError> {
    let value = fields.get_mut("value").map(|text| std::mem::replace(text, "null"));
    let mut request = fields_of(name, fields)?;
    *place(&mut request) = Json(value.unwrap_or_default().to_owned());
    Ok(request)
}

/// Whether this is a call with a lone surrogate in its message or data. Such a line stays as it is,
/// so that the error can name the field. Seneca's calls, which have `at_least`, don't count.
fn is_call_with_cut_text(line: &[u8]) -> bool {
    let Ok(fields) = object(line) else { return false };
    let mut parts = ["message", "data"].into_iter().filter_map(|name| fields.get(name));
    let is_cut = parts.any(|part| json::has_lone_surrogate(part.as_bytes()));
    is_cut && !fields.contains_key("at_least") && Unparsed::of(fields).is_call()
}

fn unknown(name: &str) -> ReplyError {
    // A long name may be a misplaced encryption key.
    let shown = if name.len() <= 32 { format!("`{name}`") } else { "name".to_owned() };
    ReplyError::new("unknown_command", format!("unknown request {shown}; {}", list_requests()))
}

fn list_requests() -> String {
    format!("the requests are {}", Kind::VARIANTS.join(", "))
}

/// Salvages the first fields of an unreadable line, so that neither the client nor the caller of
/// the call that it replies to is left waiting.
fn first_fields(start: &[u8]) -> Fields<'_> {
    // A number at the end may have been cut off.
    let is_in_number = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    let end = start.iter().rposition(|byte| !is_in_number(byte)).map_or(0, |last| last + 1);
    read_fields(valid_start(&start[..end])).0
}

fn object(bytes: &[u8]) -> Result<Fields<'_>, ReplyError> {
    let no_object = |why: &dyn Display| bad(format!("the line is not a JSON object: {why}"));
    let text = str::from_utf8(bytes).map_err(|error| no_object(&error))?;
    match read_fields(text) {
        (fields, Ok(())) => Ok(fields),
        (fields, _) if fields.len() > MAX_FIELDS => {
            Err(bad(format!("the line has over {MAX_FIELDS} fields; remove the unknown ones")))
        }
        _ if is_string(text) => Err(no_object(&"it is a string")),
        (_, Err(error)) if error.is_data() => Err(no_object(&"it is another type")),
        (_, Err(error)) => Err(no_object(&error)),
    }
}

/// Collects the fields of an object up to the first error, or until there are too many.
fn read_fields(text: &str) -> (Fields<'_>, serde_json::Result<()>) {
    let mut fields = Fields::new();
    // The parser would keep a copy of a string, which may be an encryption key.
    let text = if is_string(text) { "" } else { text };
    let read = json::read_fields(text, |key, value| {
        fields.insert(json::name_in(key).into_owned(), value);
        if fields.len() > MAX_FIELDS { Err("too many fields".to_owned()) } else { Ok(()) }
    });
    (fields, read)
}

/// Returns the text before the first byte that isn't valid UTF-8.
fn valid_start(bytes: &[u8]) -> &str {
    bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid())
}

fn is_string(text: &str) -> bool {
    text.trim_ascii_start().starts_with('"')
}

fn bad(text: impl Into<String>) -> ReplyError {
    ReplyError::new("bad_request", text)
}
