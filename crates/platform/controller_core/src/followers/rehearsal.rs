//! Whether the survey of a promotion's rehearsal still holds for the promoted primary. A new leader has none, which only costs time.

use lakebed_types::{Lsn, TimelineId};

/// What the rehearsal's compute has read from the catalogs.
pub struct Rehearsal {
    timeline: TimelineId,
    lsn: Lsn,
    survey: String,
    holds_at: Option<Lsn>,
    /// Who could connect and write. Without it, a promotion only names the lockouts that it would have undone.
    pub access: Vec<String>,
}

impl Rehearsal {
    /// Of a child at this point.
    pub fn new(timeline: TimelineId, lsn: Lsn, survey: String) -> Rehearsal {
        Rehearsal {
            timeline,
            lsn,
            survey,
            holds_at: None,
            access: Vec::new(),
        }
    }

    /// The feed has seen no new table, index or database between `schema` and the source's `end`.
    pub fn source_ended(&mut self, schema: Lsn, end: Lsn) {
        self.holds_at = (schema.is_valid() && schema <= self.lsn).then_some(end);
    }

    /// The survey, if it is true of this point.
    pub fn survey_at(&self, timeline: TimelineId, head: Lsn) -> Option<&str> {
        ((self.timeline, self.holds_at) == (timeline, Some(head))).then_some(&self.survey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_survey_holds_only_where_the_feed_has_seen_no_new_object() {
        for (schema, timeline, head, holds) in [
            (50, 1, 90, true),
            (51, 1, 90, false),
            (0, 1, 90, false),
            (50, 2, 90, false),
            (50, 1, 91, false),
        ] {
            let mut rehearsal = Rehearsal::new(TimelineId([1; 16]), Lsn(50), String::new());
            rehearsal.source_ended(Lsn(schema), Lsn(90));
            assert_eq!(
                rehearsal
                    .survey_at(TimelineId([timeline; 16]), Lsn(head))
                    .is_some(),
                holds
            );
        }
    }
}
