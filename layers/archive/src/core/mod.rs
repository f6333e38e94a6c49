//! The logic of the archive.
//!
//! * `name`, `format`: the name and the contents of an object.
//! * `bucket`: the interface to object storage.
//! * `archive`: lists, writes and reads the objects of a bucket.
//! * `forks`: finds objects that contradict each other.
//! * `replay`: restores a state, and finds the times that can be restored.
//! * `retention`: deletes old objects.
//! * `checker`: reads new objects back.
//! * `host`, `uploader`: the machine around an uploader, and the task that keeps the archive up to date.

mod error;
mod name;
mod format;
mod bucket;
mod archive;
mod forks;
mod replay;
mod retention;
mod checker;
mod host;
mod uploader;

pub use archive::{Archive, Folder};
pub use bucket::Bucket;
pub use error::{Damage, Error, Flaw, Point};
pub use format::{ArchiveKey, Nonce};
pub use host::{Confirmed, Event, Host, Job};
pub use name::{Name, Object};
pub use replay::{Inspection, Replay, Restored, Span, Until};
pub use uploader::{Schedule, Uploader};
