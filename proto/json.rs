//! Serialises protobuf messages as canonical JSON, in the same form as grpcurl.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde::Serializer;

use crate::DESCRIPTOR_SET;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTOR_SET).unwrap_or_default());

/// Returns the descriptors of every message and service in the API.
pub fn pool() -> &'static DescriptorPool {
    &POOL
}

/// Decodes `bytes` as the message type `name`, such as `rampmeter.v1.Backend`.
///
/// # Errors
///
/// Fails if there is no such message type, or if the bytes are not a valid message of that type.
pub fn decode(name: &str, bytes: &[u8]) -> Result<DynamicMessage, String> {
    let descriptor = POOL.get_message_by_name(name);
    let descriptor = descriptor.ok_or_else(|| format!("{name} is not in the descriptor set"))?;
    DynamicMessage::decode(descriptor, bytes).map_err(|error| error.to_string())
}

/// Serialises a protobuf message as JSON. Fields with default values are included, so that scripts
/// find a field such as `admission` even when it is 0.
///
/// # Errors
///
/// Returns any error from the serializer.
pub fn write<S: Serializer>(message: &DynamicMessage, to: S) -> Result<S::Ok, S::Error> {
    let options = SerializeOptions::new().skip_default_fields(false);
    message.serialize_with_options(to, &options)
}
