//! The file of failing seeds. `soak` writes it, and `run` tries its seeds first.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::job::Job;

/// The jobs that failed and have not passed since.
#[derive(Debug)]
pub(crate) struct Failures {
    file: PathBuf,
    jobs: BTreeSet<Job>,
}

impl Failures {
    /// Reads the file. A missing file counts as empty.
    pub(crate) fn open(file: &Path) -> anyhow::Result<Self> {
        let text = match File::open(file).and_then(|open| open.lock_shared().and_then(|()| std::io::read_to_string(&open))) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error).with_context(|| format!("read {}", file.display())),
        };
        Ok(Self { file: file.to_owned(), jobs: jobs_of(&text, file)? })
    }

    pub(crate) fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.iter()
    }

    /// Records the result of a job.
    pub(crate) fn note(&mut self, job: &Job, has_failed: bool) -> anyhow::Result<()> {
        if has_failed {
            self.jobs.insert(job.clone());
        } else if !self.jobs.remove(job) {
            return Ok(());
        }
        self.write(job, has_failed).with_context(|| format!("write {}", self.file.display()))
    }

    /// Updates only this job in the file's current contents, because other processes may share the file.
    fn write(&self, job: &Job, has_failed: bool) -> anyhow::Result<()> {
        std::fs::create_dir_all(self.file.parent().unwrap_or(Path::new(".")))?;
        let file = File::options().read(true).append(true).create(true).open(&self.file)?;
        file.lock()?;
        let mut jobs = jobs_of(&std::io::read_to_string(&file)?, &self.file)?;
        jobs.retain(|kept| kept != job);
        jobs.extend(has_failed.then(|| job.clone()));
        let text = jobs.iter().map(|job| serde_json::to_string(job).map(|line| line + "\n")).collect::<Result<String, _>>()?;
        Ok(std::fs::write(&self.file, text)?)
    }
}

fn jobs_of(text: &str, file: &Path) -> anyhow::Result<BTreeSet<Job>> {
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
    lines.map(|(number, line)| job_of(line).with_context(|| format!("parse line {number} of {}", file.display()))).collect()
}

/// Parses and validates a job. Unknown keys are rejected: with a misspelled key, a different run would pass and remove the line.
fn job_of(line: &str) -> anyhow::Result<Job> {
    let job: Job = serde_json::from_str(line)?;
    let recognized = serde_json::to_value(&job)?;
    anyhow::ensure!(
        recognized == serde_json::from_str::<serde_json::Value>(line)?,
        "the line has unknown keys; only {recognized} was recognized"
    );
    job.plan()?;
    Ok(job)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Shape;

    #[test]
    fn job_stays_in_the_file_until_it_passes() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("deeper/failures");
        let job = |seed| Job { seed, shape: Shape::default() };
        let mut failures = Failures::open(&file).expect("a missing file is not an error");
        for (seed, has_failed) in [(3, true), (1, true), (2, false), (1, true), (3, false)] {
            failures.note(&job(seed), has_failed).expect("writes");
        }
        let read = Failures::open(&file).expect("reads");
        assert_eq!(read.jobs().map(|job| job.seed).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn invalid_line_is_an_error() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("failures");
        for wrong in ["17", r#"{"seed":1,"node":5}"#, r#"{"seed":1,"scenario":"renamed"}"#] {
            std::fs::write(&file, format!("{{\"seed\":1}}\n\n{wrong}\n")).expect("writes");
            let error = Failures::open(&file).expect_err("the line is not a valid job").to_string();
            assert!(error.starts_with("parse line 3 of"), "{error}");
        }
    }

    #[test]
    fn two_commands_sharing_a_file_keep_each_others_jobs() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("failures");
        let open = || Failures::open(&file).expect("reads");
        for (seed, mut failures) in [(1, open()), (2, open())] {
            failures.note(&Job { seed, shape: Shape::default() }, true).expect("writes");
        }
        assert_eq!(open().jobs().count(), 2);
    }
}
