//! Command lines for an operator to paste.

/// Quotes a word for a POSIX shell, if it needs it.
#[must_use]
pub fn shell_quoted(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=,@+".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// A subcommand with its flags, followed by values that stay text whatever they contain.
#[must_use]
pub fn with_values(command: &str, values: &[&str]) -> String {
    let separator = if values.iter().any(|value| value.starts_with('-')) { " --" } else { "" };
    let values = String::from_iter(values.iter().map(|value| format!(" {}", shell_quoted(value))));
    format!("{command}{separator}{values}")
}
