//! Keeps pseudo-headers, such as `:path`, out of the h2 crate's table of recent headers (HPACK, RFC 7541).
//!
//! That crate stores their values as slices of its read buffers, so a table of 4 KiB could keep 2 MiB alive. They are stored
//! here instead, still encoded, and are passed on as literals. The crate's table has only the other headers, so their indexes
//! change. It fills more slowly than the client's table, and so has every one that the client may refer to.

use std::collections::VecDeque;

/// The maximum size of a header block. A longer one closes its connection.
pub(super) const BLOCK_BYTES_MAX: usize = 64 << 10;

/// The most that a client's table of 4 KiB can have. An entry counts at least 32 bytes, and the longest code for a byte has
/// 30 bits.
const TABLE_ENTRIES: usize = 128;
const TABLE_ENCODED_BYTES: usize = 16 << 10;

const AUTHORITY_INDEX: usize = 1;
const LAST_PSEUDO_INDEX: usize = 14;
const FIRST_DYNAMIC_INDEX: usize = 62;

/// The Huffman code of a colon, which has seven bits.
const COLON_CODE: u8 = 0x5c;

/// A pseudo-header as a literal that is not added to any table.
struct Pseudo {
    name: Vec<u8>,
    value: Vec<u8>,
}

enum Found<'a> {
    Here(&'a Pseudo),
    /// The h2 crate has the header at this index.
    At(usize),
}

/// The headers that one client has added to its table.
#[derive(Default)]
pub(super) struct HeaderTable {
    /// The newest is first. `None` stands for a header that the h2 crate stores.
    entries: VecDeque<Option<Box<Pseudo>>>,
    pub(super) bytes: usize,
}

impl HeaderTable {
    /// Returns `None` if the block is malformed or too long.
    pub(super) fn rewrite(&mut self, mut block: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::with_capacity(block.len() + 64);
        while let Some(&first) = block.first() {
            match first {
                0x80.. => match self.find(take_number(&mut block, 7)?)? {
                    Found::Here(pseudo) => pseudo.put(&mut output),
                    Found::At(index) => put_number(&mut output, first, 7, index),
                },
                // A new size for the table.
                0x20..0x40 => put_number(&mut output, first, 5, take_number(&mut block, 5)?),
                _ => self.rewrite_literal(&mut block, &mut output)?,
            }
            if output.len() > BLOCK_BYTES_MAX {
                return None;
            }
        }
        Some(output)
    }

    fn rewrite_literal(&mut self, block: &mut &[u8], output: &mut Vec<u8>) -> Option<()> {
        let first = *block.first()?;
        let is_added = first >= 0x40;
        let bits = if is_added { 6 } else { 4 };
        let index = take_number(block, bits)?;
        let name = if index == 0 { take_string(block)? } else { &[] };
        let value = take_string(block)?;
        let name = match self.find(index)? {
            Found::Here(pseudo) => pseudo.name.clone(),
            Found::At(1..=LAST_PSEUDO_INDEX) => vec![index as u8],
            Found::At(0) if starts_with_colon(name) => [&[0], name].concat(),
            Found::At(index) => {
                put_number(output, first, bits, index);
                output.extend_from_slice(name);
                output.extend_from_slice(value);
                if is_added {
                    self.add(None);
                }
                return Some(());
            }
        };
        // Old Go clients send an authority such as `#initially=[http://10.0.0.1:2379]`, for which hyper would reset their streams.
        let is_replaced = name == [AUTHORITY_INDEX as u8];
        let pseudo =
            Pseudo { name, value: if is_replaced { b"\x01x".into() } else { value.into() } };
        pseudo.put(output);
        if is_added {
            self.add(Some(Box::new(pseudo)));
        }
        Some(())
    }

    fn find(&self, index: usize) -> Option<Found<'_>> {
        let Some(position) = index.checked_sub(FIRST_DYNAMIC_INDEX) else {
            return Some(Found::At(index));
        };
        Some(match self.entries.get(position)? {
            Some(pseudo) => Found::Here(pseudo),
            None => Found::At(index - self.entries.range(..position).flatten().count()),
        })
    }

    fn add(&mut self, entry: Option<Box<Pseudo>>) {
        self.bytes += entry.as_deref().map_or(0, Pseudo::bytes);
        self.entries.push_front(entry);
        while self.entries.len() > TABLE_ENTRIES || self.bytes > TABLE_ENCODED_BYTES {
            self.bytes -= self.entries.pop_back().flatten().map_or(0, |it| it.bytes());
        }
    }
}

impl Pseudo {
    fn bytes(&self) -> usize {
        self.name.len() + self.value.len()
    }

    fn put(&self, output: &mut Vec<u8>) {
        output.extend_from_slice(&self.name);
        output.extend_from_slice(&self.value);
    }
}

/// Reads an HPACK integer that starts in the low `bits` bits of a byte.
fn take_number(rest: &mut &[u8], bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    let mut number = usize::from(*rest.split_off_first()?) & most;
    if number < most {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *rest.split_off_first()?;
        number += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Writes an HPACK integer. The higher bits of its first byte are those of `first`.
fn put_number(output: &mut Vec<u8>, first: u8, bits: u32, number: usize) {
    let most = (1_usize << bits) - 1;
    output.push((first & !(most as u8)) | number.min(most) as u8);
    let Some(mut rest) = number.checked_sub(most) else { return };
    while rest >= 0x80 {
        output.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    output.push(rest as u8);
}

/// Reads a string, and returns it as it is encoded, with its length.
fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut text = *rest;
    let length = take_number(&mut text, 7)?;
    rest.split_off(..rest.len() - text.len() + length)
}

fn starts_with_colon(mut string: &[u8]) -> bool {
    let is_huffman = string.first().is_some_and(|it| *it >= 0x80);
    take_number(&mut string, 7);
    string.first().is_some_and(|it| if is_huffman { it >> 1 == COLON_CODE } else { *it == b':' })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pseudo_headers_become_literals_and_the_others_move_up() {
        let mut table = HeaderTable::default();
        let blocks: [(&[u8], &[u8]); 6] = [
            (b"\x3f\xe1\x1f\x83\x40\x01n\x01v", b"\x3f\xe1\x1f\x83\x40\x01n\x01v"),
            (b"\x44\x02/a\x41\x0b#initially=", b"\x04\x02/a\x01\x01x"),
            (b"\xbe\xbf\xc0", b"\x01\x01x\x04\x02/a\xbe"),
            // Names from the table.
            (b"\x7f\x00\x02/b\x7f\x02\x01w", b"\x04\x02/b\x7e\x01w"),
            (b"\x40\x05:path\x01/", b"\x00\x05:path\x01/"),
            (b"\x40\x84\xb9\x58\xd3\x3f\x01/", b"\x00\x84\xb9\x58\xd3\x3f\x01/"),
        ];
        for (input, output) in blocks {
            assert_eq!(table.rewrite(input).unwrap(), output);
        }
    }

    #[test]
    fn neither_the_table_nor_the_output_grows_without_bound() {
        let mut table = HeaderTable::default();
        let long = [&b"\x44\x7f\x7f"[..], &[b'/'; 254]].concat();
        table.rewrite(&long.repeat(200)).unwrap();
        assert_eq!(table.entries.len(), TABLE_ENCODED_BYTES / long.len());
        assert_eq!(table.rewrite(&[0xbe; 300]), None);
        table.rewrite(&b"\x40\x01n\x00".repeat(200)).unwrap();
        assert_eq!((table.entries.len(), table.bytes), (TABLE_ENTRIES, 0));
    }
}
