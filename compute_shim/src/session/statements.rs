//! Records a driver's named statements, and prepares each one again when another backend first needs it.
//!
//! The shim follows each named Parse with a Describe, which yields the statement's [`Definition`]. To restore a statement,
//! it inserts both before the message that uses it. They therefore run with that transaction's role, search path and
//! tables, and an error fails only that message. The client sees no other response to an inserted message.

mod registry;

use core::ffi::CStr;
use core::mem;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::ffi::CString;
use std::sync::{Mutex, MutexGuard};

use self::registry::{Presence, Registry};
use super::pool_protocol::UNUSED;
use super::protocol::{self, ATTACH, DEFINED, Definition, EXPORT, KIND, Meaning, Mention, PINNED, key};
use super::{IS_NAMED, literals, outdated, pins, pool};
use crate::postgres::{memory, settings, statements};

/// What to do with a client's message.
pub(super) enum Action {
    Pass,
    /// Insert this, and then ask again.
    Precede(Vec<u8>),
    Replace(Vec<u8>),
}

/// A named Parse and its Describe.
#[derive(Default)]
struct Parsing {
    /// The Parse's body. Only its beginning unless `is_whole`.
    body: Vec<u8>,
    is_whole: bool,
    /// The definition that is being restored, or nothing.
    original: Vec<u8>,
    /// In the server's encoding, once the statement exists.
    name: Option<CString>,
    syntax: u64,
    needs_describe: bool,
}

/// The message that Postgres is handling, if it concerns a named statement.
enum Step {
    Other,
    Parsing(Box<Parsing>),
    Stubbing(Vec<u8>),
    Using(Vec<u8>),
}

/// Names of statements, and what Postgres must have under each.
type Needs = Vec<(Vec<u8>, Presence)>;

struct State {
    registry: Registry,
    step: Step,
    /// The type of the client's message that waits, and the statements that it still needs.
    waiting: Option<(u8, Needs)>,
    /// After an error, Postgres ignores messages until it sends ReadyForQuery.
    is_skipping: bool,
    has_deallocated: bool,
    has_bound_unnamed: bool,
}

/// The gateway keeps the definitions, and does not rely on `pg_prepared_statements`.
static ARE_REPORTED: AtomicBool = AtomicBool::new(false);

/// It must not be held during a call that can raise an error or send a message.
fn state() -> MutexGuard<'static, State> {
    static STATE: Mutex<State> = Mutex::new(State {
        registry: Registry::new(),
        step: Step::Other,
        waiting: None,
        is_skipping: false,
        has_deallocated: false,
        has_bound_unnamed: false,
    });
    super::locked(&STATE)
}

pub(super) fn are_reported() -> bool {
    ARE_REPORTED.load(Relaxed)
}

pub(super) fn exceed_limits() -> bool {
    state().registry.has_oversized()
}

/// Between two clients.
pub(super) fn drop_shared() {
    let registry = &mut state().registry;
    registry.attach(0);
    registry.drop_foreign();
}

fn message(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    protocol::put(&mut out, kind, parts);
    out
}

/// A message that must come before the client's next one.
pub(super) fn follow_up() -> Option<Vec<u8>> {
    let Step::Parsing(parsing) = &mut state().step else {
        return None;
    };
    mem::take(&mut parsing.needs_describe)
        .then(|| message(b'D', &[b"S", protocol::split(&parsing.body).0, b"\0"]))
}

pub(super) fn incoming(kind: u8, body: &[u8], is_whole: bool) -> Action {
    if (kind, body) == (KIND, UNUSED) {
        if pool::should_linger() {
            return Action::Replace(Vec::new());
        }
        super::send(KIND, UNUSED);
        return Action::Replace(message(b'H', &[]));
    }
    let mut state = state();
    state.settle();
    if kind == KIND {
        return state.obey(body);
    }
    if state.is_skipping {
        // An inserted Parse has failed. A Query has no Sync that would end the skipping.
        return match state.waiting.take() {
            Some((b'Q', _)) => Action::Replace(message(b'S', &[])),
            _ => Action::Pass,
        };
    }
    if let (b'C', [b'S', name @ ..]) = (kind, body) {
        state
            .registry
            .own(key(name))
            .into_iter()
            .for_each(registry::Entry::unload);
        state.registry.forget(key(name));
    } else if kind == b'C' && body == EXPORT && !state.registry.is_pooled() {
        ARE_REPORTED.store(true, Relaxed);
        state.registry.export();
    } else if kind == b'C' && body == protocol::ASK_UNNAMED && state.has_bound_unnamed {
        state.registry.reports.push(vec![protocol::HAS_RUN]);
    } else if let Some(parse) = state.prerequisite(kind, body, is_whole) {
        IS_NAMED.store(true, Relaxed);
        return Action::Precede(parse);
    }
    if kind == b'P' {
        IS_NAMED.store(!key(body).is_empty(), Relaxed);
        state.has_bound_unnamed &= !key(body).is_empty();
    } else if kind == b'B' {
        state.has_bound_unnamed |= protocol::split(body).1.starts_with(&[0]);
    } else if (kind, body) == (b'D', b"S\0") && !state.has_bound_unnamed {
        pool::await_bind();
    }
    state.step = match (kind, body) {
        (b'P', [1..=255, ..]) if !protocol::is_internal(body) => Step::Parsing(Box::new(Parsing {
            body: body.to_vec(),
            is_whole,
            ..Parsing::default()
        })),
        (b'B', _) => Step::Using(key(protocol::split(body).1).to_vec()),
        (b'D', [b'S', name @ ..]) => Step::Using(key(name).to_vec()),
        _ => Step::Other,
    };
    Action::Pass
}

impl State {
    /// Postgres gets a command that is not known here, and ends the session.
    fn obey(&mut self, command: &[u8]) -> Action {
        match command {
            _ if pool::obey(command) => {}
            [ATTACH, size @ ..] if pool::can_be_lent() => {
                ARE_REPORTED.store(true, Relaxed);
                pool::change_hands();
                self.registry
                    .attach(size.try_into().map_or(0, usize::from_be_bytes));
            }
            [DEFINED, definition @ ..] => self.registry.adopt(definition),
            [PINNED, reason @ ..] if self.registry.is_pooled() => pins::publish(reason),
            _ => return Action::Pass,
        }
        Action::Replace(Vec::new())
    }

    fn settle(&mut self) {
        if mem::take(&mut self.has_deallocated) {
            self.registry.forget_dropped();
        }
    }

    /// The next Parse that the client's message needs.
    fn prerequisite(&mut self, kind: u8, body: &[u8], is_whole: bool) -> Option<Vec<u8>> {
        if self.registry.is_empty() {
            return None;
        }
        let mut needs = match self.waiting.take() {
            Some((_, needs)) => needs,
            None => self.needs(kind, body, is_whole),
        };
        while let Some((key, needed)) = needs.pop() {
            let Some(entry) = self.registry.own(&key) else {
                continue;
            };
            if !matches!(
                (entry.presence, needed),
                (Presence::Absent, _) | (Presence::Stub, Presence::Parsed)
            ) {
                continue;
            }
            entry.unload();
            let definition = Definition::decode(&entry.definition).expect("checked when it was adopted");
            self.waiting = Some((kind, needs));
            if needed == Presence::Stub {
                let [name, ..] = definition.parts();
                self.step = Step::Stubbing(name.to_vec());
                return Some(message(b'P', &[name, &[0; 4]]));
            }
            self.step = Step::Parsing(Box::new(Parsing {
                body: definition.parse.to_vec(),
                is_whole: true,
                original: entry.definition.clone(),
                ..Parsing::default()
            }));
            return Some(message(b'P', &[definition.parse]));
        }
        None
    }

    fn needs(&mut self, kind: u8, body: &[u8], is_whole: bool) -> Needs {
        // A long portal name can hide the statement's.
        if kind == b'B' && !is_whole && !protocol::split(body).1.contains(&0) {
            self.registry.expect_any_use();
        }
        let mut needs = Vec::new();
        protocol::mentions(kind, body, |mention| match mention {
            Mention::Use([]) | Mention::Name([]) => {}
            Mention::Use(key) => needs.push((key.to_vec(), Presence::Parsed)),
            Mention::Name(key) => needs.push((key.to_vec(), Presence::Stub)),
            Mention::AllNames => {
                needs.extend(self.registry.keys().into_iter().map(|key| (key, Presence::Stub)))
            }
        });
        needs
    }
}

/// Before a utility command, also one of a function.
pub(super) fn note_utility(name: &[u8]) {
    let mut state = state();
    state.settle();
    match name {
        b"DEALLOCATE ALL" => state.registry.clear(),
        b"DEALLOCATE" | b"PREPARE" => {
            state.registry.drop_foreign();
            state.has_deallocated = true;
        }
        b"EXECUTE" | b"EXPLAIN" | b"CREATE TABLE AS" => state.registry.expect_any_use(),
        _ => {}
    }
}

/// Before `pg_prepared_statements` is read. The gateway's scripts look only for statements from `PREPARE`.
pub(super) fn note_listing() {
    if !statements::is_prepared(super::markers::SCRIPT_STATEMENT) {
        state().registry.drop_foreign();
    }
}

pub(super) fn note_analysis() {
    let State { registry, step, .. } = &mut *state();
    if let Step::Using(key) = step
        && let Some(entry) = registry
            .own(key)
            .filter(|entry| entry.presence == Presence::Parsed)
    {
        entry.presence = Presence::Changed;
    }
}

/// Notes a message of Postgres, and returns what the client gets instead.
pub(super) fn outgoing(kind: u8, body: &[u8]) -> Option<(u8, &[u8])> {
    if !matches!(kind, b'1' | b'2' | b'C' | b'E' | b'T' | b'Z' | b'n' | b't') {
        return Some((kind, body));
    }
    let mut state = state();
    match (kind, &mut state.step) {
        (b'E', step) => {
            if let Step::Parsing(parsing) = mem::replace(step, Step::Other)
                && let Some(name) = parsing.name
            {
                statements::drop_prepared(&name);
            }
            state.is_skipping = true;
        }
        (b'C', _) if body == b"DISCARD ALL\0" => state.registry.clear(),
        (b'Z', _) => {
            state.is_skipping = false;
            state.settle();
            drop(state);
            send_reports();
        }
        (b'1', Step::Parsing(_) | Step::Stubbing(_)) => {
            drop(state);
            note_parsed();
            return None;
        }
        (b't', Step::Parsing(parsing)) => {
            let [.., types] = Definition {
                parse: &parsing.body,
                ..Definition::default()
            }
            .parts();
            parsing.body.truncate(parsing.body.len() - types.len());
            parsing.body.extend_from_slice(body);
            return None;
        }
        (b'T' | b'n', Step::Parsing(_)) => {
            drop(state);
            let is_new = finish_parsing(protocol::hash_result(body));
            send_reports();
            IS_NAMED.store(true, Relaxed);
            return is_new.then_some((b'1', &[]));
        }
        (b'2' | b'T' | b'n', Step::Using(_)) => {
            drop(state);
            finish_use();
        }
        _ => {}
    }
    Some((kind, body))
}

fn send_reports() {
    let reports = mem::take(&mut state().registry.reports);
    // A failed write returns, or ends the process.
    reports.iter().for_each(|report| _ = super::send(KIND, report));
}

/// Copies a part of the state into Postgres's memory, where it can be used during calls that may raise an error.
fn copied<'a>(part: impl Fn(&mut State) -> Option<&[u8]>) -> Option<&'a [u8]> {
    let length = part(&mut state())?.len();
    let copy = memory::allocate(length);
    copy.copy_from_slice(part(&mut state())?);
    Some(copy)
}

fn parsing(state: &mut State) -> Option<&Parsing> {
    match &state.step {
        Step::Parsing(parsing) => Some(parsing),
        _ => None,
    }
}

fn note_parsed() {
    let sent = copied(|state| match &state.step {
        Step::Parsing(parsing) => Some(protocol::split(&parsing.body).0),
        Step::Stubbing(name) => Some(name),
        _ => None,
    });
    let sent = sent.unwrap_or_default();
    let name = statements::in_server_encoding(sent);
    let is_on = |setting: &CStr| settings::value(setting) == b"on";
    let syntax = protocol::hash_syntax(
        statements::current_query(),
        is_on(c"standard_conforming_strings"),
        is_on(c"transform_null_equals"),
    );
    let State { registry, step, .. } = &mut *state();
    if let Step::Parsing(parsing) = step {
        (parsing.name, parsing.syntax, parsing.needs_describe) = (Some(name.to_owned()), syntax, true);
    } else if let Some(entry) = registry.own(key(sent)) {
        (entry.presence, entry.name) = (Presence::Stub, name.to_owned());
    }
}

/// Returns whether the Parse was the client's. Raises an error if a restored statement has another meaning.
fn finish_parsing(result: u64) -> bool {
    let name = copied(|state| Some(parsing(state)?.name.as_ref()?.as_bytes()));
    let name = memory::c_string(name.unwrap_or_default());
    let original = copied(|state| Some(&parsing(state)?.original)).and_then(Definition::decode);
    let syntax = parsing(&mut state()).map_or(0, |parsing| parsing.syntax);
    let mut found = literals::of_statement(name);
    if let Some(original) =
        original.filter(|original| original.meaning.context == found.context && original.times != found.times)
    {
        literals::restore_times(name, original.times);
        found = literals::of_statement(name);
    }
    let meaning = Meaning {
        result,
        syntax,
        context: found.context,
        literals: found.values,
    };
    if let Some(original) = original.filter(|original| !original.meaning.allows(&meaning)) {
        // Postgres describes the parameters before it finds that a statement is outdated.
        if matches!(state().waiting, Some((b'D', _))) {
            super::send(b't', original.parts()[2]);
        }
        outdated::refuse();
    }
    let mut state = state();
    if let Step::Parsing(parsing) = mem::replace(&mut state.step, Step::Other) {
        let definition = Definition {
            meaning,
            times: found.times,
            parse: &parsing.body,
        };
        let encoded = if parsing.is_whole {
            definition.encode()
        } else {
            Vec::new()
        };
        state
            .registry
            .define(key(&parsing.body), name.to_owned(), encoded);
    }
    original.is_none()
}

/// Updates the definition if Postgres has evaluated the literals again.
fn finish_use() {
    let name = copied(|state| {
        let Step::Using(key) = &state.step else {
            return None;
        };
        let entry = state.registry.own(key)?;
        (entry.presence == Presence::Changed).then_some(entry.name.as_bytes())
    });
    let changed = name
        .map(memory::c_string)
        .map(|name| (name, literals::of_statement(name)));
    let mut state = state();
    if let (Step::Using(key), Some((name, found))) = (mem::replace(&mut state.step, Step::Other), changed)
        && let Some(mut definition) = state
            .registry
            .own(&key)
            .and_then(|entry| Definition::decode(&entry.definition))
    {
        (
            definition.meaning.context,
            definition.meaning.literals,
            definition.times,
        ) = (found.context, found.values, found.times);
        let encoded = definition.encode();
        state.registry.define(&key, name.to_owned(), encoded);
    }
}
