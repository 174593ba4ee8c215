//! The file of worlds that broke something: `soak` writes it, `run` tries them first.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::job::Job;

/// The worlds that broke something and have not been seen whole since.
#[derive(Debug)]
pub(crate) struct Failures {
    file: PathBuf,
    jobs: BTreeSet<Job>,
}

impl Failures {
    /// Those of a file; none if there is no such file.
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

    /// Takes down what a world came to.
    pub(crate) fn note(&mut self, job: &Job, is_broken: bool) -> anyhow::Result<()> {
        if is_broken {
            self.jobs.insert(job.clone());
        } else if !self.jobs.remove(job) {
            return Ok(());
        }
        self.write(job, is_broken).with_context(|| format!("write {}", self.file.display()))
    }

    /// Changes this one job of what the file holds by now: other commands may have it too.
    fn write(&self, job: &Job, is_broken: bool) -> anyhow::Result<()> {
        std::fs::create_dir_all(self.file.parent().unwrap_or(Path::new(".")))?;
        let file = File::options().read(true).append(true).create(true).open(&self.file)?;
        file.lock()?;
        let mut jobs = jobs_of(&std::io::read_to_string(&file)?, &self.file)?;
        jobs.retain(|kept| kept != job);
        jobs.extend(is_broken.then(|| job.clone()));
        let text = jobs.iter().map(|job| serde_json::to_string(job).map(|line| line + "\n")).collect::<Result<String, _>>()?;
        Ok(std::fs::write(&self.file, text)?)
    }
}

fn jobs_of(text: &str, file: &Path) -> anyhow::Result<BTreeSet<Job>> {
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
    lines.map(|(number, line)| job_of(line).with_context(|| format!("understand line {number} of {}", file.display()))).collect()
}

/// One that can be run. With a misspelt key it would be another world, which is seen whole and takes the line away.
fn job_of(line: &str) -> anyhow::Result<Job> {
    let job: Job = serde_json::from_str(line)?;
    let understood = serde_json::to_value(&job)?;
    anyhow::ensure!(understood == serde_json::from_str::<serde_json::Value>(line)?, "only {understood} of it is known");
    job.plan()?;
    Ok(job)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Shape;

    #[test]
    fn a_world_stays_in_the_file_until_it_is_seen_whole() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("deeper/failures");
        let job = |seed| Job { seed, shape: Shape::default() };
        let mut failures = Failures::open(&file).expect("no file is no failure");
        for (seed, is_broken) in [(3, true), (1, true), (2, false), (1, true), (3, false)] {
            failures.note(&job(seed), is_broken).expect("writes");
        }
        let read = Failures::open(&file).expect("reads");
        assert_eq!(read.jobs().map(|job| job.seed).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn a_file_that_nobody_understands_is_an_error() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("failures");
        for wrong in ["17", r#"{"seed":1,"node":5}"#, r#"{"seed":1,"scenario":"renamed"}"#] {
            std::fs::write(&file, format!("{{\"seed\":1}}\n\n{wrong}\n")).expect("writes");
            let error = Failures::open(&file).expect_err("it names no world").to_string();
            assert!(error.starts_with("understand line 3 of"), "{error}");
        }
    }

    #[test]
    fn two_commands_with_one_file_keep_each_others_worlds() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("failures");
        let open = || Failures::open(&file).expect("reads");
        for (seed, mut failures) in [(1, open()), (2, open())] {
            failures.note(&Job { seed, shape: Shape::default() }, true).expect("writes");
        }
        assert_eq!(open().jobs().count(), 2);
    }
}
