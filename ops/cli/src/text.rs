//! Text as people save and type it: the encodings of files, and the spellings of values.

pub(crate) mod encoding;
pub(crate) mod times;
pub(crate) mod values;
