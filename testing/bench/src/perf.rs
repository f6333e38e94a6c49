//! Parses the output of `perf script`, and summarizes the samples as text.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use anyhow::{Result, bail};

use crate::flame::{OWNERS, owner};

/// The role of the load generator, which the shares leave out.
pub(crate) const GENERATOR: &str = "generator";

/// How many symbols the summary names.
const TOP: usize = 30;

/// Frames at the bottom of every stack, which carry no information.
const PLUMBING: &[&str] = &[
    "[unknown]",
    "_start",
    "__libc_start",
    "main",
    "clone",
    "start_thread",
    "std::",
    "<std::",
    "core::",
    "<core::",
    "alloc::",
    "<alloc::",
    "__rust",
    "tokio::",
    "<tokio::",
    "quorate::main",
    "quorate::run",
    "quorate::block_on",
    "quorate::daemon",
];

/// One frame of a stack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) symbol: String,
    pub(crate) is_kernel: bool,
}

/// The stack of a thread at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// The role of its process, such as `node 1 (coordinator)`.
    pub(crate) role: String,
    pub(crate) thread: String,
    /// Outermost caller first.
    pub(crate) frames: Vec<Frame>,
}

impl Sample {
    /// The frames without leading plumbing. The last frame always remains.
    pub(crate) fn relevant_frames(&self) -> &[Frame] {
        let is_plumbing = |frame: &Frame| {
            !frame.is_kernel && PLUMBING.iter().any(|start| frame.symbol.starts_with(start))
        };
        let skipped = self.frames.iter().take_while(|frame| is_plumbing(frame)).count();
        &self.frames[skipped.min(self.frames.len().saturating_sub(1))..]
    }

    /// The current system call.
    fn system_call(&self) -> Option<&str> {
        self.frames.iter().find_map(|frame| frame.symbol.strip_prefix("__x64_sys_"))
    }

    fn is_in_kernel(&self) -> bool {
        self.frames.last().is_some_and(|frame| frame.is_kernel)
    }
}

/// Parses the output of `perf script --no-inline -F comm,pid,tid,ip,sym,dso`. `roles` maps process ids; samples of
/// other processes are skipped.
pub(crate) fn read(text: &str, roles: &BTreeMap<u32, String>) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for block in text.split("\n\n") {
        let mut lines = block.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let Some(head) = lines.next() else { continue };
        let Some((comm, numbers)) = head.trim().rsplit_once(' ') else {
            bail!("no sample: {head}")
        };
        let Some((pid, tid)) = numbers.split_once('/') else { bail!("no process: {head}") };
        let Some(role) = roles.get(&pid.parse()?) else { continue };
        // The main thread runs the cores of node and coordinator.
        let thread = if pid == tid { "core" } else { comm.trim() };
        let mut frames: Vec<_> = lines.filter_map(frame).collect();
        frames.reverse();
        samples.push(Sample { role: role.clone(), thread: thread.to_owned(), frames });
    }
    if samples.is_empty() {
        bail!("no samples of these processes");
    }
    Ok(samples)
}

fn frame(line: &str) -> Option<Frame> {
    let (_, rest) = line.trim().split_once(' ')?;
    let (symbol, object) = rest.rsplit_once(" (")?;
    let is_kernel = object.starts_with("[kernel") || object.starts_with("[guest");
    Some(Frame { symbol: demangle(symbol), is_kernel })
}

/// Demangles a symbol, and removes its hash.
fn demangle(symbol: &str) -> String {
    const ESCAPES: &[(&str, &str)] = &[
        ("$LT$", "<"),
        ("$GT$", ">"),
        ("$C$", ","),
        ("$RF$", "&"),
        ("$BP$", "*"),
        ("$u20$", " "),
        ("$u7b$", "{"),
        ("$u7d$", "}"),
        ("$u5b$", "["),
        ("$u5d$", "]"),
        ("$u27$", "'"),
        ("$LP$", "("),
        ("$RP$", ")"),
        ("..", "::"),
    ];
    let mut name = symbol.split(".llvm.").next().unwrap_or(symbol).to_owned();
    if let Some((path, hash)) = name.rsplit_once("::h")
        && hash.len() == 16
    {
        name.truncate(path.len());
    }
    for (from, to) in ESCAPES {
        name = name.replace(from, to);
    }
    name.strip_prefix("_<").map_or(name.clone(), |rest| format!("<{rest}"))
}

/// Summarizes the samples, which were taken at `hertz` for `seconds`.
pub(crate) fn summary(samples: &[Sample], hertz: f64, seconds: f64) -> String {
    let (loading, cluster): (Vec<_>, Vec<_>) =
        samples.iter().partition(|sample| sample.role == GENERATOR);
    let mut text = String::new();
    let busy = |count: usize| count as f64 / hertz / seconds;
    put(&mut text, format_args!("{:.2} processors busy with the cluster, ", busy(cluster.len())));
    put(&mut text, format_args!("{:.2} with the generator\n", busy(loading.len())));
    let total = cluster.len();
    let mut threads: BTreeMap<(&str, &str), (usize, usize)> = BTreeMap::new();
    for sample in &cluster {
        let entry = threads.entry((&sample.role, &sample.thread)).or_default();
        entry.0 += 1;
        entry.1 += usize::from(sample.is_in_kernel());
    }
    put(&mut text, format_args!("\nby thread: share of the total, and time in the kernel\n"));
    for ((role, thread), (all, kernel)) in threads {
        let (share, inside) = (percent(all, total), percent(kernel, all));
        if share >= 0.1 {
            let name = format!("{role} / {thread}");
            put(&mut text, format_args!("{share:6.1}%  {inside:5.1}%  {name}\n"));
        }
    }
    let kernel = cluster.iter().filter(|sample| sample.is_in_kernel()).count();
    put(&mut text, format_args!("{:6.1}%  of the total in the kernel\n", percent(kernel, total)));
    let calls = cluster.iter().filter_map(|sample| sample.system_call());
    shares(&mut text, "by system call", count(calls), total, 12);
    let names: BTreeMap<_, _> = OWNERS.iter().copied().collect();
    let whose = cluster.iter().filter_map(|sample| Some(names[owner(sample.frames.last()?)]));
    shares(&mut text, "by component", count(whose), total, TOP);
    let own = cluster.iter().filter_map(|sample| sample.frames.last());
    let own = own.map(|frame| (frame.symbol.as_str(), frame.is_kernel));
    let own = own.filter(|(_, is_kernel)| !is_kernel).map(|(symbol, _)| symbol);
    shares(&mut text, "by function outside the kernel, without callees", count(own), total, TOP);
    let leading = cluster.iter().filter(|sample| sample.role.contains("coordinator"));
    let leading: Vec<_> = leading.filter(|sample| sample.thread == "core").copied().collect();
    let within = leading.iter().flat_map(|sample| {
        let frames = sample.relevant_frames();
        let frames = frames.iter().filter(|frame| matches!(owner(frame), "q" | "r" | "v"));
        let each: BTreeSet<_> = frames.map(|frame| frame.symbol.as_str()).collect();
        each
    });
    let title = "by function with its callees, in the coordinator's core thread";
    shares(&mut text, title, count(within), leading.len(), TOP);
    text
}

fn count<'a>(names: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    names.for_each(|name| *counts.entry(name).or_default() += 1);
    counts
}

fn shares(text: &mut String, title: &str, of: BTreeMap<&str, usize>, total: usize, most: usize) {
    put(text, format_args!("\n{title}\n"));
    let mut sorted: Vec<_> = of.into_iter().collect();
    sorted.sort_by_key(|(name, count)| (usize::MAX - count, *name));
    for (name, count) in sorted.into_iter().take(most) {
        put(text, format_args!("{:6.1}%  {name}\n", percent(count, total)));
    }
}

fn percent(part: usize, whole: usize) -> f64 {
    part as f64 * 100.0 / whole.max(1) as f64
}

pub(crate) fn put(text: &mut String, part: std::fmt::Arguments<'_>) {
    text.write_fmt(part).expect("a string takes everything");
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str = "quorate 10/10 \n\tffff8 __x64_sys_write ([kernel.kallsyms])\n\
        \t55d quorate_node::shell::Shell::settle::h0123456789abcdef (/bin/quorate)\n\
        \t55c main (/bin/quorate)\n\nlog 10/11 \n\t7f fdatasync (/lib/libc.so.6)\n\nother 9/9 \n";

    #[test]
    fn samples_are_parsed_with_their_thread() {
        let roles = BTreeMap::from([(10, "node 1 (coordinator)".to_owned())]);
        let samples = read(SCRIPT, &roles).expect("it is well formed");
        assert_eq!(samples.len(), 2, "other processes are skipped");
        assert_eq!((samples[0].thread.as_str(), samples[0].system_call()), ("core", Some("write")));
        let frames = samples[0].relevant_frames().iter();
        let names: Vec<_> = frames.map(|frame| frame.symbol.as_str()).collect();
        assert_eq!(names, ["quorate_node::shell::Shell::settle", "__x64_sys_write"]);
        assert_eq!(samples[1].thread, "log");
    }

    #[test]
    fn symbols_are_demangled() {
        let mangled = "_$LT$alloc..boxed..Box$LT$F$GT$$u20$as$u20$A$GT$::call::h0123456789abcdef";
        assert_eq!(demangle(mangled), "<alloc::boxed::Box<F> as A>::call");
    }
}
