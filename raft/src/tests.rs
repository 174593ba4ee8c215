//! Whole groups in one process. What one part does alone is tested beside it.

mod beats;
mod cluster;
mod divergence;
mod given_up;
mod handed_over;
mod held_by_all;
mod held_tables;
mod hung_up;
mod kept_log;
mod lost_tables;
mod members;
mod network;
mod no_room;
mod old_copy;
mod one_voter;
pub(crate) mod pace;
mod returning;
mod settling;
mod silence;
mod slow_links;
mod strangers;
mod suite;
mod trailing;
mod transfers;
mod world;
