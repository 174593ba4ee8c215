//! Backup archives, and the agent that writes them.
