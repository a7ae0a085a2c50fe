//! Tests that a tape, the record of a run's random decisions, can hold this simulator's plans and
//! fault actions.

use super::Plan;
use quorate_dst::faults::Act;
use quorate_dst::kit::tape::{CallDecision, Decision, MessageFault, Script, Tape};

/// Tests that a tape survives formatting and parsing, and that invalid text is rejected.
pub fn self_check() {
    let plan = Plan::new(7);
    let mut tape = Tape(plan.decisions());
    tape.0.push(Decision::Act {
        at_us: 5,
        word: 6,
        text: format!("{:?}", Act::Partition { side: 3 }),
    });
    tape.0.push(Decision::Call(CallDecision {
        at_us: 7,
        client: 1,
        nth: 3,
        to: 2,
        group: 1,
        word: 9,
        description: "Range(…)".to_owned(),
    }));
    for fate in [
        MessageFault::Drop,
        MessageFault::Duplicate,
        MessageFault::Replay(8),
        MessageFault::Late(9),
        MessageFault::LeaderReplay(7),
    ] {
        tape.0.push(Decision::Message { at: (8, 1), link: (0, 2), fate });
    }
    let again = Tape::parse(&tape.to_string()).expect("a printed tape parses");
    assert_eq!(again, tape, "a tape survives printing and parsing");
    let plan_again = Plan::of_tape(&again).expect("the tape contains a valid plan");
    assert_eq!(
        format!("{plan_again:?}"),
        format!("{plan:?}"),
        "the plan on the tape equals the original plan"
    );
    assert_eq!(Script::<Act>::new(&again).acts.len(), 1, "the tape contains the fault action");
    assert!(Tape::parse("act at noon").is_err(), "an invalid tape is rejected");
}
