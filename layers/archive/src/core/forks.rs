//! Finds objects that contradict each other.
//!
//! A machine that was started from a copy of a disk uploads another history into the same folder. Nothing in the objects
//! says which of the two is the real one, so neither is used where they overlap.

use quorate_protocol::entry::{Frame, decode_batch};

use super::archive::{Archive, unless_damaged};
use super::bucket::Bucket;
use super::error::{Damage, Error, Flaw};
use super::format::Mark;
use super::name::Object;

/// Compares the last entry of each of `objects` with every other segment that has this entry. Returns both sides of each
/// contradiction, and the segments that could not be read. `objects` must be sorted.
pub(super) async fn find<B: Bucket>(
    archive: &Archive<B>,
    objects: &[Object],
    segments: &[Object],
) -> Result<Vec<Damage>, Error> {
    let mut found = Vec::new();
    for segment in segments {
        let rest =
            &objects[objects.partition_point(|it| Some(it.name.index) <= segment.name.after)..];
        let within = rest.iter().take_while(|it| it.name.index <= segment.name.index);
        let others: Vec<_> = within.filter(|it| *it != segment).collect();
        if !others.is_empty() {
            let compared = unless_damaged(compare(archive, segment, &others).await)?;
            found.extend(compared.unwrap_or_else(|damage| vec![damage]));
        }
    }
    Ok(found)
}

async fn compare<B: Bucket>(
    archive: &Archive<B>,
    segment: &Object,
    others: &[&Object],
) -> Result<Vec<Damage>, Error> {
    let mut download = archive.download(vec![*segment], 1);
    let (head, mut blocks) = download.open(segment).await?;
    let mut last = head.previous.expect("the head fits the name of a segment").position.applied;
    let mut others = others.iter().peekable();
    let mut found = Vec::new();
    while let Some(batch) = blocks.next().await? {
        let frames = decode_batch(last, &batch).map_err(|_| segment.name.damaged(Flaw::Corrupt))?;
        for Frame { entry, start, end } in frames {
            last = entry.id;
            while let Some(other) = others.next_if(|it| it.name.index == last.index) {
                let Ok(head) = unless_damaged(archive.head(other).await)? else { continue };
                if !head.end.ends_with(last, Some(Mark::hash(&batch[start..end]))) {
                    let paths = [segment, other].map(|it| it.name.to_string());
                    found.extend(paths.map(|path| Damage { path, why: Flaw::OtherHistory }));
                }
            }
        }
    }
    Ok(found)
}
