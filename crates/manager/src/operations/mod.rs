//! What a user can do to a volume, whichever kind it is.

pub mod delete;
