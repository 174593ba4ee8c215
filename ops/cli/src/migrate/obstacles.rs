//! What keeps a run from being exact. A run stops at the first obstacle, and a dry run prints each and continues.

use std::cell::Cell;

use futures::{Stream, StreamExt};
use sqlx::AssertSqlSafe;

use super::rows;
use super::source::Source;
use crate::exit::{Exit, ExitError};
use crate::output::eprint_line;

/// Receives the obstacles of a run.
#[derive(Default)]
pub struct Obstacles {
    /// Whether the run changes nothing.
    pub is_dry_run: bool,
    /// How many were printed.
    pub count: Cell<u64>,
    /// The exit code with which a run would stop.
    pub exit: Cell<Option<Exit>>,
}

impl Obstacles {
    /// Reports one.
    ///
    /// # Errors
    /// Unless this is a dry run.
    pub fn report(&self, obstacle: ExitError) -> Result<(), ExitError> {
        if !self.is_dry_run {
            return Err(with_hint(&obstacle));
        }
        eprint_line(format_args!("cairn: {obstacle}"));
        self.count.update(|count| count + 1);
        self.exit.update(|first| first.or(Some(obstacle.exit)));
        Ok(())
    }

    /// Reports the rows that Cairn cannot store, and returns the number of all rows.
    pub(super) async fn check_rows<T>(&self, rows: impl Stream<Item = anyhow::Result<T>>) -> anyhow::Result<u64> {
        let (mut rows, mut count) = (std::pin::pin!(rows), 0);
        while let Some(row) = rows.next().await {
            if let Err(error) = row {
                self.report(error.downcast::<rows::BadRow>()?.0)?;
            }
            count += 1;
        }
        Ok(count)
    }

    /// Reports the tables with rows that are neither copied nor left out by a flag, and returns the names of the latter.
    pub(super) async fn check_tables(&self, source: &Source) -> anyhow::Result<Vec<String>> {
        let (mut reader, mut left_out) = (source.reader().await?, Vec::new());
        for other in &source.schema.others {
            let (name, is_readable) = (&other.table.name, other.table.is_readable);
            let has_rows = AssertSqlSafe(format!("SELECT EXISTS (SELECT FROM {name})"));
            if is_readable && !sqlx::query_scalar::<_, bool>(has_rows).fetch_one(&mut reader).await? {
                continue;
            }
            let rows = if is_readable { "has rows" } else { "may have rows that this user cannot read" };
            match &other.remedy {
                Some(remedy) => self.report(ExitError::input(format!(
                    "{name} resembles persistence data and {rows}, but would not be copied; {remedy}"
                )))?,
                None => left_out.push(name.clone()),
            }
        }
        if let Some(query) = &source.schema.doubtful_tags {
            let found = sqlx::query_as::<_, (i64, String)>(AssertSqlSafe(&**query)).fetch_optional(&mut reader).await?;
            if let Some((count, example)) = found {
                self.report(ExitError::input(format!(
                    "the tags of {count} event(s), such as {example:?}, may have another separator; pass the plugin's \
                     tag-separator as --tag-separator, or correct the rows if they differ in it"
                )))?;
            }
        }
        Ok(left_out)
    }
}

/// The error with which a run stops at an obstacle.
pub fn with_hint(obstacle: &ExitError) -> ExitError {
    ExitError::new(obstacle.exit, format!("{obstacle} (--dry-run lists every obstacle)"))
}
