//! A network that reaches a test's cluster only through forwarded ports, as a laptop does through an SSH tunnel.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// A network namespace with a loopback interface of its own.
pub struct Outside {
    namespace: File,
    /// The listeners of the forwarded ports. They are kept so that `drop` can wake their threads.
    listeners: Vec<TcpListener>,
    is_closed: Arc<AtomicBool>,
    bytes: Arc<AtomicU64>,
}

impl Outside {
    /// Creates the namespace.
    pub fn create() -> Self {
        let script = "ip link set lo up && echo && read end";
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let namespace = command.spawn().ok().and_then(|mut child| {
            let is_up = child.stdout.take().unwrap().read_exact(&mut [0]).is_ok();
            let namespace = File::open(format!("/proc/{}/ns/net", child.id())).ok();
            child.wait().unwrap();
            namespace.filter(|_| is_up)
        });
        let namespace =
            namespace.expect("this test needs root and `ip`, to create a network namespace");
        let is_closed = Arc::default();
        let bytes = Arc::default();
        Self { namespace, listeners: Vec::new(), is_closed, bytes }
    }

    /// Runs `work` on a thread in this network namespace. Processes and runtimes that it starts inherit the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .unwrap();
            work()
        };
        let ended = std::thread::scope(|scope| scope.spawn(inside).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Returns an address in this namespace that forwards to `target` in the caller's namespace.
    pub fn forward(&mut self, target: &str) -> String {
        self.forward_slowly(target, Duration::ZERO)
    }

    /// Like [`forward`](Self::forward), but adds `delay` in each direction.
    pub fn forward_slowly(&mut self, target: &str, delay: Duration) -> String {
        // No test cluster uses this IP address, so it never matches an advertised address.
        let listener = self.run(|| TcpListener::bind("127.0.0.99:0").unwrap());
        let address = listener.local_addr().unwrap().to_string();
        let target = target.to_owned();
        self.listeners.push(listener.try_clone().unwrap());
        let is_closed = Arc::clone(&self.is_closed);
        let bytes = Arc::clone(&self.bytes);
        std::thread::spawn(move || {
            for near in listener.incoming().take_while(|_| !is_closed.load(Ordering::Relaxed)) {
                if let (Ok(near), Ok(far)) = (near, TcpStream::connect(&target)) {
                    copy(
                        near.try_clone().unwrap(),
                        far.try_clone().unwrap(),
                        Arc::clone(&bytes),
                        delay,
                    );
                    copy(far, near, Arc::clone(&bytes), delay);
                }
            }
        });
        address
    }

    /// The bytes that have passed the forwarded ports, in both directions.
    pub fn forwarded_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
        for listener in &self.listeners {
            let address = listener.local_addr().unwrap();
            drop(self.run(|| TcpStream::connect(address)));
        }
    }
}

fn copy(mut from: TcpStream, mut to: TcpStream, bytes: Arc<AtomicU64>, delay: Duration) {
    std::thread::spawn(move || {
        let _ = to.set_nodelay(true);
        let mut buffer = vec![0; 16 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            bytes.fetch_add(length as u64, Ordering::Relaxed);
            std::thread::sleep(delay);
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        // Fails if the other direction has ended first.
        let _ = to.shutdown(Shutdown::Both);
    });
}
