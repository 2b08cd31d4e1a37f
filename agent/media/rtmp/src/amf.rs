//! Reads the strings and objects in an AMF0 command, and skips all other values. It also writes
//! simple commands.

use bytes::Buf as _;

const MAX_DEPTH: usize = 16;

// Type markers (AMF0 specification, section 2.1).
const NUMBER: u8 = 0;
const BOOLEAN: u8 = 1;
const STRING: u8 = 2;
const OBJECT: u8 = 3;
const NULL: u8 = 5;
const UNDEFINED: u8 = 6;
const ECMA_ARRAY: u8 = 8;
const OBJECT_END: u8 = 9;
const STRICT_ARRAY: u8 = 10;
const DATE: u8 = 11;
const LONG_STRING: u8 = 12;

#[derive(Debug)]
pub(crate) enum Value<'a> {
    String(&'a [u8]),
    Object(Vec<(&'a [u8], Self)>),
    Other,
}

impl<'a> Value<'a> {
    pub(crate) const fn as_bytes(&self) -> Option<&'a [u8]> {
        if let Self::String(bytes) = *self {
            Some(bytes)
        } else {
            None
        }
    }

    /// Returns the value of an object's string property.
    pub(crate) fn property(&self, name: &str) -> Option<&'a [u8]> {
        let Self::Object(properties) = self else {
            return None;
        };
        properties
            .iter()
            .find(|(key, _)| *key == name.as_bytes())?
            .1
            .as_bytes()
    }
}

/// Returns the values up to the first one that cannot be parsed.
pub(crate) fn values(mut input: &[u8]) -> impl Iterator<Item = Value<'_>> {
    std::iter::from_fn(move || value(&mut input, 0)).fuse()
}

fn value<'a>(input: &mut &'a [u8], depth: usize) -> Option<Value<'a>> {
    let skipped = match input.try_get_u8().ok().filter(|_| depth < MAX_DEPTH)? {
        STRING => return string(input, 2).map(Value::String),
        LONG_STRING => return string(input, 4).map(Value::String),
        OBJECT => return object(input, depth),
        ECMA_ARRAY => {
            return input
                .try_get_u32()
                .ok()
                .and_then(|_count| object(input, depth));
        }
        STRICT_ARRAY => {
            let count = input.try_get_u32().ok()?;
            return (0..count)
                .try_for_each(|_| value(input, depth + 1).map(drop))
                .map(|()| Value::Other);
        }
        NULL | UNDEFINED => 0,
        BOOLEAN => 1,
        NUMBER => 8,
        DATE => 10,
        _ => return None,
    };

    input.split_off(..skipped).map(|_| Value::Other)
}

fn string<'a>(input: &mut &'a [u8], length_bytes: usize) -> Option<&'a [u8]> {
    let length = input.try_get_uint(length_bytes).ok()?;
    input.split_off(..length as usize)
}

fn object<'a>(input: &mut &'a [u8], depth: usize) -> Option<Value<'a>> {
    let mut properties = Vec::new();
    loop {
        let key = string(input, 2)?;
        if key.is_empty() {
            return (input.try_get_u8().ok()? == OBJECT_END).then_some(Value::Object(properties));
        }
        properties.push((key, value(input, depth + 1)?));
    }
}

/// Encodes a command whose object has these properties, or is null if there are none.
pub(crate) fn command(
    name: &str,
    transaction: f64,
    properties: &[(&str, &str)],
    arguments: &[&str],
) -> Vec<u8> {
    let key = |text: &str| [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat();
    let string = |text: &str| [vec![STRING], key(text)].concat();

    let mut bytes = [&string(name)[..], &[NUMBER], &transaction.to_be_bytes()].concat();
    if properties.is_empty() {
        bytes.push(NULL);
    } else {
        bytes.push(OBJECT);
        bytes.extend(
            properties
                .iter()
                .flat_map(|(name, value)| [key(name), string(value)].concat()),
        );
        bytes.extend([0, 0, OBJECT_END]);
    }
    bytes.extend(arguments.iter().flat_map(|argument| string(argument)));
    bytes
}
