//! String interning: hosts, kinds, keys and requests recur, and are stored once.

use std::collections::HashMap;
use std::sync::Arc;

/// An interned string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Symbol(u32);

/// Stores every string once.
#[derive(Default)]
pub(crate) struct Interner {
    symbols: HashMap<Arc<str>, Symbol>,
    strings: Vec<Arc<str>>,
}

impl Interner {
    pub(crate) fn intern(&mut self, text: &str) -> Symbol {
        if let Some(&symbol) = self.symbols.get(text) {
            return symbol;
        }
        let number = u32::try_from(self.strings.len()).expect("logs are limited");
        let text: Arc<str> = text.into();
        self.strings.push(text.clone());
        self.symbols.insert(text, Symbol(number));
        Symbol(number)
    }

    pub(crate) fn find(&self, text: &str) -> Option<Symbol> {
        self.symbols.get(text).copied()
    }

    pub(crate) fn get(&self, symbol: Symbol) -> &str {
        &self.strings[symbol.0 as usize]
    }
}
