// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! How much space an image takes in its pool. The object map says it, so no object is asked for.

use super::Image;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::object_map::ObjectMap;
use crate::host::Request;

impl Image {
    // DIVERGES: the size on disk is told; the C driver knows none.
    /// How many bytes the image's objects take, each of them whole; `None` if that is not known. Does not wait: without the lock this is the
    /// last measurement, and the image's thread makes the next one.
    pub(crate) fn allocated(&self) -> Option<i64> {
        if !self.measure_own_map() && self.usage.take_due() {
            self.owner.jobs.add(|jobs| jobs.measure = true);
        }
        self.usage.get()
    }

    /// Looks at the object map in memory; false if there is none.
    fn measure_own_map(&self) -> bool {
        let context = self.context.try_read().filter(|_| self.has_lock());
        let map = context.as_ref().and_then(|context| context.map.as_ref()).filter(|map| map.is_trusted());
        map.map(|map| self.usage.set(Some(self.usage_by(&map.states())))).is_some()
    }

    /// Looks at the object map in the cluster.
    ///
    /// # Errors
    /// The cluster's: then what was known stays.
    pub(crate) async fn measure(&self, rq: &Request) -> Result<(), Error> {
        let map = self.passing_objects(rq).await?;
        self.usage.set(map.map(|map| self.usage_by(&map)));
        Ok(())
    }

    /// The bytes that the objects of a map take, but no more than the image has.
    fn usage_by(&self, map: &ObjectMap) -> i64 {
        let bytes = map.count_existing().saturating_mul(self.object_size());
        i64::try_from(bytes).unwrap_or(i64::MAX).min(self.size())
    }
}
