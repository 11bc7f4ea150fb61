//! The limits on the attributes of messages and filters.

/// Maximum number of attributes per message.
pub const ATTRIBUTES_MAX: usize = 32;
/// Maximum size of an attribute value in a filter. In a message, only the message size limits it.
pub const FILTER_VALUE_BYTES_MAX: usize = 1_024;
/// Maximum size of an attribute key.
pub const ATTRIBUTE_KEY_BYTES_MAX: usize = 256;
/// Maximum size of an attribute type, including its label.
pub const ATTRIBUTE_TYPE_BYTES_MAX: usize = 256;
/// Maximum length of an AWS X-Ray trace header.
pub const AWS_TRACE_HEADER_CHARS_MAX: usize = 1_024;
