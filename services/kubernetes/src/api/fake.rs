//! An in-memory API server for tests. Every operation yields first, so that concurrent clients
//! interleave.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use serde_json::{Value, json};
use tokio::task::yield_now;

use super::{Api, CONFLICT, Error, Kind, NOT_FOUND, name_of};

#[derive(Default)]
pub struct FakeApi {
    objects: RefCell<BTreeMap<(Kind, String), Value>>,
    /// The number of successful writes.
    pub writes: Cell<u64>,
    /// Writes fail once this many have succeeded.
    pub writes_max: Cell<Option<u64>>,
}

impl FakeApi {
    fn find(&self, kind: Kind, name: &str) -> Option<Value> {
        self.objects.borrow().get(&(kind, name.to_owned())).cloned()
    }

    /// Stores an object if it has the current resource version, which is null for a new object.
    fn store(&self, kind: Kind, mut object: Value) -> Result<Value, Error> {
        if self.writes_max.get() == Some(self.writes.get()) {
            return Err(rejected(503));
        }
        let name = name_of(&object).to_owned();
        let current = self.find(kind, &name).unwrap_or_default();
        if current["metadata"]["resourceVersion"] != object["metadata"]["resourceVersion"] {
            return Err(rejected(CONFLICT));
        }
        self.writes.set(self.writes.get() + 1);
        object["metadata"]["resourceVersion"] = json!(self.writes.get().to_string());
        self.objects
            .borrow_mut()
            .insert((kind, name), object.clone());
        Ok(object)
    }
}

impl Api for FakeApi {
    fn namespace(&self) -> &str {
        "imaging"
    }

    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Value>, Error> {
        yield_now().await;
        Ok(self.find(kind, name))
    }

    async fn list(&self, kind: Kind, selector: &str) -> Result<Vec<Value>, Error> {
        yield_now().await;
        let is_selected = |object: &Value| {
            let mut terms = selector.split(',').filter_map(|term| term.split_once('='));
            terms.all(|(label, value)| object["metadata"]["labels"][label] == value)
        };
        let objects = self.objects.borrow();
        let selected = objects
            .iter()
            .filter(|(key, object)| key.0 == kind && is_selected(object));
        Ok(selected.map(|(_, object)| object.clone()).collect())
    }

    async fn create(&self, kind: Kind, object: &Value) -> Result<Value, Error> {
        yield_now().await;
        self.store(kind, object.clone())
    }

    async fn replace(&self, kind: Kind, object: &Value) -> Result<Value, Error> {
        yield_now().await;
        self.store(kind, object.clone())
    }

    async fn patch(&self, kind: Kind, name: &str, patch: &Value) -> Result<Value, Error> {
        yield_now().await;
        let mut object = self.find(kind, name).ok_or_else(|| rejected(NOT_FOUND))?;
        merge(&mut object, patch);
        self.store(kind, object)
    }

    async fn delete(&self, kind: Kind, name: &str, _options: &Value) -> Result<(), Error> {
        yield_now().await;
        self.objects.borrow_mut().remove(&(kind, name.to_owned()));
        Ok(())
    }
}

fn merge(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        *target = patch.clone();
        return;
    };
    for (name, value) in fields {
        merge(&mut target[name], value);
    }
    if let Some(fields) = target.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
}

fn rejected(status: u16) -> Error {
    Error::Rejected {
        request: "the request".to_owned(),
        status,
        message: String::new(),
    }
}
