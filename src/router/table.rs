//! The sessions of the forwarding thread, under keys that fit into the data of an epoll event.

use super::session::Session;

/// Identifies a session by its slot in the table. `number` changes each time the slot is reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) place: u32,
    pub(super) number: u32,
}

/// The sessions, and the list of free slots.
#[derive(Default)]
pub(super) struct Table {
    places: Vec<(u32, Option<Box<Session>>)>,
    free: Vec<u32>,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }

    pub(super) fn insert(&mut self, session: Session) -> Key {
        let place = self.free.pop().unwrap_or_else(|| {
            self.places.push((0, None));
            (self.places.len() - 1) as u32
        });
        let (number, held) = &mut self.places[place as usize];
        *number = number.wrapping_add(1).max(1);
        *held = Some(Box::new(session));
        Key {
            place,
            number: *number,
        }
    }

    /// Returns `None` if the session has ended, which means that the event with this key is stale.
    pub(super) fn get(&mut self, key: Key) -> Option<&mut Session> {
        let (number, session) = self.places.get_mut(key.place as usize)?;
        session.as_deref_mut().filter(|_| *number == key.number)
    }

    /// Like [`Table::get`], for reading only.
    pub(super) fn peek(&self, key: Key) -> Option<&Session> {
        let (number, session) = self.places.get(key.place as usize)?;
        session.as_deref().filter(|_| *number == key.number)
    }

    pub(super) fn remove(&mut self, key: Key) -> Option<Box<Session>> {
        self.get(key)?;
        self.free.push(key.place);
        self.places[key.place as usize].1.take()
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        let held = self.places.iter().enumerate();
        held.filter(|(_, (_, session))| session.is_some())
            .map(|(place, (number, _))| Key {
                place: place as u32,
                number: *number,
            })
            .collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Session> {
        self.places
            .iter()
            .filter_map(|(_, session)| session.as_deref())
    }
}
