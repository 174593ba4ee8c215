//! Freshness: who asks for a state that has come to a number at least is not told of an older one, whichever node answers.
//!
//! Contract 1.6: a reader that knows of a write finds it. What a linearizable read must show is J5 to J7.

use crate::evidence::Evidence;
use crate::history::{Answer, Call, Ending, Fresh, Outcome};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (id, operation) in evidence.operations.iter().enumerate() {
        let (Call::Highest { fresh: Fresh::AtLeast(number), .. } | Call::Replay { fresh: Fresh::AtLeast(number), .. }) =
            operation.call
        else {
            continue;
        };
        let told = match &operation.outcome {
            Outcome::Ok(Answer::Highest { highest, .. } | Answer::Replayed { end: Ending::Whole { highest, .. }, .. }) => {
                *highest
            }
            _ => continue,
        };
        if told < number {
            let persistence_id = &operation.persistence_id;
            return Err(format!("{persistence_id:?}: operation {id} asked for {number} at least, and was told {told}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Operation;

    #[test]
    fn an_answer_from_before_the_number_that_was_asked_for_breaks_it() {
        let holds = |fresh, highest| {
            let answer = Answer::Highest { highest, deleted_to: 0, epoch: 0, saves: 0 };
            let operations = [Operation::of_test((0, 1), Call::Highest { fresh, node: Some(2) }, Some(answer))];
            check(&Evidence::new(&operations, 1)).is_ok()
        };
        assert!(holds(Fresh::AtLeast(7), 7));
        assert!(!holds(Fresh::AtLeast(7), 6));
        assert!(holds(Fresh::Local, 0));
    }
}
