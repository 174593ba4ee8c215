//! Writes generated tables into a Markdown page between two markers, so that no result is copied by hand.

use std::fmt;

/// Start marker.
const BEGIN: &str = "<!-- figures: begin, written by the tool -->";
/// End marker.
const END: &str = "<!-- figures: end -->";

/// Why a page cannot be updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DocumentError {
    /// The page does not have exactly one start marker followed by one end marker.
    Marks,
}

impl fmt::Display for DocumentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the page must contain exactly one `{BEGIN}` line, followed by one `{END}` line")
    }
}

impl std::error::Error for DocumentError {}

/// Returns the page with the text between its markers replaced by `figures`.
///
/// # Errors
/// Fails if the markers are missing, repeated or out of order.
pub fn replace_figures(page: &str, figures: &str) -> Result<String, DocumentError> {
    let once = |mark: &str| page.matches(mark).count() == 1;
    if !once(BEGIN) || !once(END) {
        return Err(DocumentError::Marks);
    }
    let (before, rest) = page.split_once(BEGIN).ok_or(DocumentError::Marks)?;
    let (_, after) = rest.split_once(END).ok_or(DocumentError::Marks)?;
    Ok(format!("{before}{BEGIN}\n\n{}\n\n{END}{after}", figures.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_is_confined_to_the_markers_and_idempotent() {
        let page = format!("# Title\n\n{BEGIN}\nold\n{END}\n\nrest\n");
        let written = replace_figures(&page, "\nnew\n").expect("the page has markers");
        assert_eq!(written, format!("# Title\n\n{BEGIN}\n\nnew\n\n{END}\n\nrest\n"));
        assert_eq!(replace_figures(&written, "new").as_deref(), Ok(written.as_str()));
    }

    #[test]
    fn page_without_valid_markers_is_rejected() {
        for page in ["", BEGIN, END, &format!("{END}{BEGIN}"), &format!("{BEGIN}{BEGIN}{END}")] {
            assert_eq!(replace_figures(page, "new"), Err(DocumentError::Marks), "{page}");
        }
    }
}
