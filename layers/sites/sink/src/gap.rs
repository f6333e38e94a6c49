//! Gaps: spans of the history for which a database may lack changes.

use tokio_postgres::{Client, Transaction};

use crate::error::Fault;
use crate::position::SinkPosition;

/// The positions after `after`, up to and including `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) after: SinkPosition,
    pub(crate) last: SinkPosition,
}

impl Gap {
    /// Reads the gaps of a database, oldest first. `condition` is an SQL expression that selects them.
    pub(crate) async fn read(client: &Client, condition: &str) -> Result<Vec<Self>, Fault> {
        let sql = format!(
            "SELECT after_history, after_revision, history, revision FROM gaps
            WHERE {condition} ORDER BY 1, 2"
        );
        let mut gaps = Vec::new();
        for row in client.query(&sql, &[]).await? {
            let after = SinkPosition::from_sql(row.try_get(0)?, row.try_get(1)?);
            let last = SinkPosition::from_sql(row.try_get(2)?, row.try_get(3)?);
            gaps.push(Self { after, last });
        }
        Ok(gaps)
    }

    /// Records the gap, unless it is empty. The reason is derived from the positions.
    pub(crate) async fn insert(self, transaction: &Transaction<'_>) -> Result<(), Fault> {
        if self.after >= self.last {
            return Ok(());
        }
        let reason = match self.after {
            SinkPosition::START => "start",
            after if after.history != self.last.history => "new history",
            _ => "lost",
        };
        let sql = "INSERT INTO gaps VALUES ($1, $2, $3, $4, $5)";
        let (after, last) = (self.after.to_sql(), self.last.to_sql());
        transaction.execute(sql, &[&after.0, &after.1, &last.0, &last.1, &reason]).await?;
        Ok(())
    }

    /// Deletes the record of the gap, and locks it until the transaction ends. Fails with [`Fault::Raced`] if another
    /// sink, or `--keep`, has changed the record.
    pub(crate) async fn delete(self, transaction: &Transaction<'_>) -> Result<(), Fault> {
        let sql = "DELETE FROM gaps WHERE reason <> 'keep'
            AND (after_history, after_revision, history, revision) = ($1, $2, $3, $4)";
        let (after, last) = (self.after.to_sql(), self.last.to_sql());
        match transaction.execute(sql, &[&after.0, &after.1, &last.0, &last.1]).await? {
            0 => Err(Fault::Raced),
            _ => Ok(()),
        }
    }

    /// Returns the first part of this gap that another database has. That database is at `position`, and has the gaps
    /// `theirs`, oldest first.
    pub(crate) fn first_part_in(self, position: SinkPosition, theirs: &[Self]) -> Option<Self> {
        let mut part = Self { last: self.last.min(position), ..self };
        for gap in theirs {
            if gap.after <= part.after {
                part.after = part.after.max(gap.last);
            } else {
                part.last = part.last.min(gap.after);
            }
        }
        (part.after < part.last).then_some(part)
    }

    /// Returns an SQL condition that selects the changes in the gap.
    pub(crate) fn condition(self) -> String {
        let (after, last) = (self.after.to_sql(), self.last.to_sql());
        format!("(history, revision) > {after:?} AND (history, revision) <= {last:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gap((after, last): (i64, i64)) -> Gap {
        Gap { after: SinkPosition::from_sql(1, after), last: SinkPosition::from_sql(1, last) }
    }

    #[test]
    fn a_sibling_supplies_what_lies_before_its_position_and_outside_its_gaps() {
        let table = [
            // Each row has the sibling's position and gaps, and the first part of the gap (10, 20) that it has.
            (30, vec![], Some((10, 20))),
            (15, vec![], Some((10, 15))),
            (10, vec![], None),
            (30, vec![(0, 10), (20, 25)], Some((10, 20))),
            (30, vec![(12, 14), (16, 18)], Some((10, 12))),
            (30, vec![(0, 12), (5, 11), (12, 14), (16, 18)], Some((14, 16))),
            (30, vec![(10, 20)], None),
        ];
        for (position, theirs, expected) in table {
            let theirs: Vec<_> = theirs.into_iter().map(gap).collect();
            let part = gap((10, 20)).first_part_in(SinkPosition::from_sql(1, position), &theirs);
            assert_eq!(part, expected.map(gap), "{position}, {theirs:?}");
        }
    }
}
