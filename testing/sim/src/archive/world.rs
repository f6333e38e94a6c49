//! Connects the archive's code to the simulated cluster and bucket.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use quorate_archive::core::{
    Archive, ArchiveKey, Bucket, Confirmed, Error, Event, Host, Name, Nonce, Object,
};
use quorate_protocol::ids::{ClusterId, Index};
use quorate_protocol::rpc::bulk::{Applied, Page, ReadApplied, TransferOpened};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::bucket::{Fate, Objects};
use super::cluster::Cluster;
use crate::executor::Executor;
use crate::figures::Figures;
use crate::rng::RngExt;
use crate::trace::Trace;

pub(super) struct World {
    pub(super) executor: Executor,
    pub(super) cluster: RefCell<Cluster>,
    pub(super) objects: RefCell<Objects>,
    /// How far the clocks of the uploaders are ahead.
    pub(super) clock_ahead: Cell<u64>,
    pub(super) figures: RefCell<Figures>,
    pub(super) trace: RefCell<Trace>,
    rng: RefCell<SeededRng>,
}

impl World {
    pub(super) fn new(seed: u64, is_traced: bool) -> Self {
        Self {
            executor: Executor::default(),
            cluster: RefCell::default(),
            objects: RefCell::default(),
            clock_ahead: Cell::new(0),
            figures: RefCell::default(),
            trace: RefCell::new(Trace::new(is_traced)),
            rng: RefCell::new(SeededRng::new(seed)),
        }
    }

    pub(super) fn draw<T>(&self, draw: impl FnOnce(&mut SeededRng) -> T) -> T {
        draw(&mut self.rng.borrow_mut())
    }

    pub(super) fn time(&self) -> Timestamp {
        Timestamp(1_000 + self.executor.now().0 / 1_000)
    }

    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        self.trace.borrow_mut().log(|| format!("{} {}", self.time().0, line()));
    }

    pub(super) fn count(&self, event: &'static str) {
        *self.figures.borrow_mut().events.entry(event).or_default() += 1;
    }

    pub(super) fn commit(&self) {
        self.draw(|rng| self.cluster.borrow_mut().commit(self.time(), rng));
    }

    pub(super) fn elect(&self, node: usize) {
        self.cluster.borrow_mut().elect(node, self.time());
    }

    /// Returns the archive for an uploader, or else for a checker, whose requests take no time and never fail.
    pub(super) fn archive(self: &Rc<Self>, is_faulty: bool) -> Archive<Access> {
        Archive::new(Access { world: Rc::clone(self), is_faulty }, ArchiveKey::of(b"secret"))
    }
}

/// One process's connection to the bucket.
pub(super) struct Access {
    world: Rc<World>,
    is_faulty: bool,
}

impl Access {
    async fn request<T: 'static>(
        &self,
        effect: impl FnOnce(&World) -> T + 'static,
    ) -> Result<T, Error> {
        let world = Rc::clone(&self.world);
        if !self.is_faulty {
            return Ok(effect(&world));
        }
        let fate = world.draw(|rng| world.objects.borrow_mut().fate(world.executor.now(), rng));
        // The effect outlives a caller that crashes or gives up.
        let (sender, done) = futures::channel::oneshot::channel();
        if let Fate { effect: Some(delay), .. } = fate {
            self.world.executor.spawn(async move {
                world.executor.sleep(delay).await;
                drop(sender.send(effect(&world)));
            });
        }
        let Some(delay) = fate.error else {
            return Ok(done.await.expect("the request has its effect"));
        };
        self.world.executor.sleep(delay).await;
        Err(Error::Bucket("the request has failed".to_owned()))
    }
}

impl Bucket for Access {
    async fn folders(&self) -> Result<Vec<String>, Error> {
        self.request(|world| {
            let objects = world.objects.borrow();
            let folders =
                objects.stored.keys().filter_map(|path| Some(path.split_once('/')?.0.to_owned()));
            Vec::from_iter(BTreeSet::from_iter(folders))
        })
        .await
    }

    async fn list(&self, folder: &str, after: &str, last: Index) -> Result<Vec<Object>, Error> {
        let (folder, after) = (folder.to_owned(), after.to_owned());
        self.request(move |world| {
            let objects = world.objects.borrow();
            let found =
                objects.stored.range(after..).take_while(|(path, _)| path.starts_with(&folder));
            found
                .filter_map(|(path, it)| {
                    Some(Object {
                        name: Name::parse(path).filter(|it| it.index <= last)?,
                        bytes: it.0.len() as u64,
                        modified: it.1,
                    })
                })
                .collect()
        })
        .await
    }

    async fn read(&self, path: &str, range: Range<u64>) -> Result<Option<Bytes>, Error> {
        let path = path.to_owned();
        self.request(move |world| {
            let (bytes, _) = world.objects.borrow().stored.get(&path)?.clone();
            Some(
                bytes.slice(
                    bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize),
                ),
            )
        })
        .await
    }

    async fn put(
        &self,
        path: &str,
        mut next: impl AsyncFnMut() -> Result<Option<Bytes>, Error>,
    ) -> Result<(), Error> {
        let (path, mut all) = (path.to_owned(), Vec::new());
        while let Some(bytes) = next().await? {
            all.extend(bytes);
        }
        self.request(move |world| {
            world.log(|| format!("put {path}"));
            world.objects.borrow_mut().uploads += 1;
            world.objects.borrow_mut().stored.insert(path, (all.into(), world.time()));
        })
        .await
    }

    async fn delete(&self, path: &str) -> Result<(), Error> {
        let path = path.to_owned();
        self.request(move |world| {
            world.log(|| format!("delete {path}"));
            world.count("deletion");
            world.objects.borrow_mut().stored.remove(&path);
        })
        .await
    }
}

/// The machine of an uploader.
pub(super) struct Machine {
    pub(super) world: Rc<World>,
    pub(super) node: usize,
}

impl Machine {
    async fn call<T>(&self, answer: impl FnOnce(&mut Cluster) -> T) -> T {
        self.sleep(Millis(self.world.draw(|rng| rng.between(1, 20)))).await;
        answer(&mut self.world.cluster.borrow_mut())
    }
}

impl Host for Machine {
    fn cluster(&self) -> ClusterId {
        ClusterId(1)
    }

    fn settings(&self) -> Settings {
        self.world.cluster.borrow().settings.clone()
    }

    fn machines(&self) -> Vec<String> {
        Vec::new()
    }

    async fn applied(&self, read: ReadApplied) -> Result<Applied, Error> {
        let count_max = self.world.draw(|rng| rng.between(1, 12)) as usize;
        Ok(self.call(|it| it.applied(self.node, read, count_max)).await)
    }

    async fn open(&self) -> Result<TransferOpened, Error> {
        Ok(self.call(|it| it.open(self.node)).await)
    }

    async fn page(&self, session: u64, page: u64) -> Result<Page, Error> {
        let page = self.call(|it| {
            let pages = it.sessions.get(&session)?;
            Some(Page {
                parts: pages[page as usize].clone(),
                is_last: page as usize + 1 == pages.len(),
            })
        });
        page.await.ok_or_else(|| Error::Node("the session has ended".to_owned()))
    }

    async fn close(&self, session: u64) {
        self.call(|it| it.sessions.remove(&session)).await;
    }

    async fn confirm(&self) -> Result<Confirmed, Error> {
        Ok(self.call(|it| Confirmed { index: it.last(), is_stopped: it.is_stopped }).await)
    }

    async fn stop(&self) -> Result<(), Error> {
        self.world.count("uploads stopped");
        self.call(|it| it.is_stopped = true).await;
        Ok(())
    }

    async fn sleep(&self, time: Millis) {
        self.world.executor.sleep(time).await;
    }

    fn now(&self) -> Moment {
        self.world.executor.now()
    }

    fn clock(&self) -> Timestamp {
        Timestamp(self.world.time().0 + self.world.clock_ahead.get())
    }

    fn nonce(&self) -> Nonce {
        self.world.draw(|rng| std::array::from_fn(|_| rng.next_u64() as u8))
    }

    fn report(&self, event: Event) {
        match event {
            Event::Current(_) | Event::Ended(_, Ok(())) => return,
            Event::Ended(..) => self.world.count("failed attempt"),
            Event::Snapshot(..) => self.world.count("snapshot"),
            Event::Gap(..) => self.world.count("gap"),
        }
        self.world.log(|| format!("node {}: {event:?}", self.node));
    }
}
