//! Requests that span shards. See `docs/guides/shards.md`.
//!
//! This module is public for Quorate's own tools and its simulator, and may change with any release.

pub mod core;
