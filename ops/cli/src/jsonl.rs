//! Import and export in the JSON Lines format.

pub(crate) mod export;
pub(crate) mod fields;
pub(crate) mod format;
pub(crate) mod input;
pub(crate) mod input_file;
pub(crate) mod input_lines;
pub(crate) mod output_file;
