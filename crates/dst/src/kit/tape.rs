//! A tape is the text record of a run's decisions, one per line. It can be read, edited, shrunk and
//! replayed.
//!
//! There are four kinds of decisions: the run's parameters (`plan`), fault injections (`act`),
//! client calls (`call`), and faults of single messages (`message`). Each decision says when and
//! where it happens. An act or call also has its own random seed (`word`) for its details. Removing
//! one decision therefore changes no other.
//!
//! In a replay, an act or call that is not on the tape does not happen. The exception is the calls
//! that a run's final checks make after the faults have ended. A message that is not on the tape
//! arrives after its normal delay.
//!
//! All other randomness, such as normal delays and disk latencies, is called *noise* and is not
//! recorded. An event's noise is derived from the run's seed and from when and where the event
//! happens. An edit therefore changes the noise only of the events that it moves. A complete tape
//! reproduces its run bit for bit.
//!
//! ```text
//! plan members 3
//! act at 1250000 word 77 Partition { side: 5 }
//! call at 2010000 client 2 nth 4 to 1 group 1 word 12 | Deposit(5)
//! message at 2011340.0 link 0>2 drop
//! ```

use super::debug_parser::Field;
use super::seed::Seed;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::str::FromStr;

/// A fault that affects a single message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageFault {
    /// The message is lost.
    Drop,
    /// The message arrives twice.
    Duplicate,
    /// A duplicate of the message arrives this many microseconds after the message was sent.
    Replay(u64),
    /// A duplicate of the message arrives this many microseconds after its receiver next becomes
    /// leader.
    LeaderReplay(u64),
    /// The message is delayed by this many more microseconds.
    Late(u64),
}

impl fmt::Display for MessageFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MessageFault::Drop => write!(f, "drop"),
            MessageFault::Duplicate => write!(f, "duplicate"),
            MessageFault::Replay(us) => write!(f, "replay {us}"),
            MessageFault::LeaderReplay(us) => write!(f, "turn {us}"),
            MessageFault::Late(us) => write!(f, "late {us}"),
        }
    }
}

/// A directed link, as the numbers of the sending and the receiving member.
pub type Link = (usize, usize);
/// A message's send time in microseconds, and its sequence number among the messages sent on its
/// link at that time.
pub type SendTime = (u64, u32);

/// One recorded decision of a run. It is one line in the text of a `Tape`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Sets one of the run's parameters, which are the fields of its `Plan`.
    Plan {
        /// The name of the parameter.
        field: String,
        /// The parameter's value, as `Debug` text.
        value: String,
    },
    /// The simulator injects a fault, such as a crash or a partition.
    Act {
        /// When the fault is injected.
        at_us: u64,
        /// The random seed for the fault's details, such as which links are cut.
        word: u64,
        /// The fault to inject, as `Debug` text.
        text: String,
    },
    /// A client begins a call.
    Call(CallDecision),
    /// A fault affects one message.
    Message {
        /// When the message is sent.
        at: SendTime,
        /// The link on which the message is sent.
        link: Link,
        /// The fault that affects the message.
        fate: MessageFault,
    },
}

/// A client's call as it is recorded: when it begins, where it goes and how it is generated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallDecision {
    /// When the call begins.
    pub at_us: u64,
    /// The client's number.
    pub client: usize,
    /// The member that receives the call.
    pub to: usize,
    /// The group that the call addresses.
    pub group: u64,
    /// The call's sequence number within its client.
    pub nth: u64,
    /// The random seed from which the call's command or query is generated.
    pub word: u64,
    /// The call as text, for human readers only.
    pub description: String,
}

/// The recorded decisions of one run, from which the run can be replayed: its parameters, fault
/// injections, client calls and message faults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tape(pub Vec<Decision>);

impl Tape {
    /// Returns the number of fault injections, calls and message faults, which is a measure of how
    /// hard the run is to follow. The run's parameters are not counted.
    pub fn events(&self) -> usize {
        self.0.iter().filter(|d| !matches!(d, Decision::Plan { .. })).count()
    }

    /// Returns the name and value of each of the run's parameters (the `plan` lines).
    pub fn plan_fields(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.0.iter().filter_map(|d| match d {
            Decision::Plan { field, value } => Some((field.as_str(), value.as_str())),
            _ => None,
        })
    }

    /// Returns the seed of the recorded run, which is stored in the line `plan name SEED`.
    pub fn seed<P: FromStr>(&self) -> Result<Seed<P>, String> {
        let name = self.plan_fields().find(|(field, _)| *field == "name");
        name.ok_or("the tape has no line `plan name SEED`")?.1.parse()
    }

    /// Parses a recorded run, one decision per line. Skips empty lines and lines that begin with
    /// `#`.
    pub fn parse(text: &str) -> Result<Tape, String> {
        text.lines()
            .map(|line| line.trim_end())
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(|line| Decision::parse(line).ok_or_else(|| format!("not a decision: {line}")))
            .collect::<Result<_, _>>()
            .map(Tape)
    }
}

impl fmt::Display for Tape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|decision| writeln!(f, "{decision}"))
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Decision::Plan { field, value } => write!(f, "plan {field} {value}"),
            Decision::Act { at_us, word, text } => write!(f, "act at {at_us} word {word} {text}"),
            Decision::Call(c) => write!(
                f,
                "call at {} client {} nth {} to {} group {} word {} | {}",
                c.at_us, c.client, c.nth, c.to, c.group, c.word, c.description
            ),
            Decision::Message { at: (at, nth), link: (from, to), fate } => {
                write!(f, "message at {at}.{nth} link {from}>{to} {fate}")
            }
        }
    }
}

impl Decision {
    fn parse(line: &str) -> Option<Decision> {
        let (kind, rest) = line.split_once(' ')?;
        match kind {
            "plan" => {
                let (field, value) = rest.split_once(' ')?;
                Some(Decision::Plan { field: field.to_owned(), value: value.to_owned() })
            }
            "act" => {
                let mut words = rest.splitn(5, ' ');
                let (at_us, word) = (named(&mut words, "at")?, named(&mut words, "word")?);
                Some(Decision::Act { at_us, word, text: words.next()?.to_owned() })
            }
            "call" => {
                let (head, description) = rest.split_once(" | ").unwrap_or((rest, ""));
                let mut words = head.split(' ');
                Some(Decision::Call(CallDecision {
                    at_us: named(&mut words, "at")?,
                    client: named(&mut words, "client")? as usize,
                    nth: named(&mut words, "nth")?,
                    to: named(&mut words, "to")? as usize,
                    group: named(&mut words, "group")?,
                    word: named(&mut words, "word")?,
                    description: description.to_owned(),
                }))
            }
            "message" => {
                let words: Vec<&str> = rest.split(' ').collect();
                let ["at", at, "link", link, fate, ref more @ ..] = words[..] else { return None };
                let (at, nth) = at.split_once('.')?;
                let (from, to) = link.split_once('>')?;
                let us = more.first().and_then(|us| us.parse().ok());
                let fate = match fate {
                    "drop" => MessageFault::Drop,
                    "duplicate" => MessageFault::Duplicate,
                    "replay" => MessageFault::Replay(us?),
                    "turn" => MessageFault::LeaderReplay(us?),
                    "late" => MessageFault::Late(us?),
                    _ => return None,
                };
                let at = (at.parse().ok()?, nth.parse().ok()?);
                let link = (from.parse().ok()?, to.parse().ok()?);
                Some(Decision::Message { at, link, fate })
            }
            _ => None,
        }
    }
}

/// Parses the next two words as `name` followed by a number.
fn named<'w>(words: &mut impl Iterator<Item = &'w str>, name: &str) -> Option<u64> {
    (words.next()? == name).then_some(())?;
    words.next()?.parse().ok()
}

/// A recorded run, split into queues for replay: one of fault injections, one of calls for each
/// client, and one of message faults for each link. `A` is the type of a fault injection.
#[derive(Clone, Debug)]
pub struct Script<A> {
    /// The fault injections, each as (time in microseconds, random seed for its details, fault).
    pub acts: VecDeque<(u64, u64, A)>,
    /// The calls of each client.
    pub calls: BTreeMap<usize, VecDeque<CallDecision>>,
    /// The message faults of each link.
    pub fates: BTreeMap<Link, VecDeque<(SendTime, MessageFault)>>,
}

impl<A: Field> Script<A> {
    /// Splits a recorded run into queues for replay. Fault injections that cannot be parsed are
    /// skipped, so that an old recording can still be replayed after the code has changed.
    pub fn new(tape: &Tape) -> Script<A> {
        let mut script =
            Script { acts: VecDeque::new(), calls: BTreeMap::new(), fates: BTreeMap::new() };
        for decision in &tape.0 {
            match decision {
                Decision::Plan { .. } => {}
                Decision::Act { at_us, word, text } => {
                    if let Some(act) = A::read(text) {
                        script.acts.push_back((*at_us, *word, act));
                    }
                }
                Decision::Call(call) => {
                    script.calls.entry(call.client).or_default().push_back(call.clone());
                }
                Decision::Message { at, link, fate } => {
                    script.fates.entry(*link).or_default().push_back((*at, *fate));
                }
            }
        }
        script
    }
}

/// The source of the faults that affect single messages: random draws, or a recorded run.
#[derive(Debug)]
pub enum MessageFaults {
    /// Faults are drawn at random from the run's seed. If the run is being recorded, this holds the
    /// faults that have been drawn.
    Drawn(Option<Vec<Decision>>),
    /// Faults are replayed from a recorded run, which has one queue of them for each link.
    Scripted(BTreeMap<Link, VecDeque<(SendTime, MessageFault)>>),
}

impl MessageFaults {
    /// Chooses where message faults come from. They are replayed from `script`, a recorded run, if
    /// it is given. Otherwise they are drawn at random, and are recorded if `keep` is set.
    pub fn new<A>(script: Option<&Script<A>>, keep: bool) -> MessageFaults {
        match script {
            Some(script) => MessageFaults::Scripted(script.fates.clone()),
            None => MessageFaults::Drawn(keep.then(Vec::new)),
        }
    }

    /// Removes and returns the recorded faults for the message that is sent on `link` at `at`.
    /// Returns `None` if no run is being replayed. If no message is sent at exactly a fault's
    /// recorded time, the fault applies to the next message on the link.
    pub fn scripted(&mut self, link: Link, at: SendTime) -> Option<Vec<MessageFault>> {
        let MessageFaults::Scripted(links) = self else { return None };
        let Some(queue) = links.get_mut(&link) else { return Some(Vec::new()) };
        let mut now = Vec::new();
        while queue.front().is_some_and(|(moment, _)| *moment <= at) {
            now.extend(queue.pop_front().map(|(_, fate)| fate));
        }
        Some(now)
    }

    /// Adds a randomly drawn message fault to the recording of this run. Does nothing if the run is
    /// not being recorded.
    pub fn keep(&mut self, link: Link, at: SendTime, fate: MessageFault) {
        if let MessageFaults::Drawn(Some(kept)) = self {
            kept.push(Decision::Message { at, link, fate });
        }
    }
}

/// Defines the struct `Plan`, which holds a run's parameters, and the methods that write its fields
/// to a `Tape` and read them back by name.
#[doc(hidden)]
#[macro_export]
macro_rules! plan {
    ($(#[$meta:meta])* pub struct Plan { $($(#[$about:meta])* pub $field:ident: $type:ty,)* $(..$base:ident: $base_type:ty)? }) => {
        $(#[$meta])*
        pub struct Plan { $($(#[$about])* pub $field: $type,)* $(pub $base: $base_type,)? }

        $(impl std::ops::Deref for Plan {
            type Target = $base_type;
            fn deref(&self) -> &$base_type { &self.$base }
        }

        impl std::ops::DerefMut for Plan {
            fn deref_mut(&mut self) -> &mut $base_type { &mut self.$base }
        })?
        impl Plan {
            /// Returns the run's parameters in their recorded form: one `Decision::Plan` for each
            /// field of this struct.
            pub fn decisions(&self) -> Vec<$crate::kit::tape::Decision> {
                [$(self.$base.decisions(),)? vec![$($crate::kit::tape::Decision::Plan {
                    field: stringify!($field).to_owned(),
                    value: format!("{:?}", self.$field),
                },)*]].concat()
            }
            /// Overwrites the fields for which `tape` has a `plan` line.
            pub fn with_fields_of(mut self, tape: &$crate::kit::tape::Tape) -> Result<Plan, String> {
                for (field, value) in tape.plan_fields() {
                    let wrong = || format!("a plan has no field {field} that could be {value}");
                    self.set_field(field, value).ok_or_else(wrong)?;
                }
                Ok(self)
            }

            /// Sets a field from its text on a tape.
            pub fn set_field(&mut self, field: &str, value: &str) -> Option<()> {
                match field {
                    $(stringify!($field) => {
                        $crate::kit::debug_parser::Field::read(value).map(|it| self.$field = it)
                    })*
                    _ => [$(self.$base.set_field(field, value))?].into_iter().next().flatten(),
                }
            }
        }
    };
}
pub use plan;
