//! A safe interface to the event parser of libyaml, of which etcd's parser is a port too.
//!
//! The parser does not recurse and does not expand aliases. It looks ahead by at most 1,024
//! characters and one token, so a caller that stops early also bounds its memory.
//!
//! Why not a crate with a safe interface? `libyaml-safer` 0.3 panics on `[!a, b]`. The parsers for
//! YAML 1.2 refuse files that etcd reads, such as `name: "a"#comment`. Those for serde do not say
//! whether a scalar was quoted.

#![expect(unsafe_code, reason = "libyaml has only the interface of a C library")]

use libyaml_rs as sys;
use std::ffi::CStr;
use std::mem::MaybeUninit;

pub enum Event {
    Scalar {
        anchor: Option<String>,
        tag: Option<String>,
        text: String,
        is_plain: bool,
    },
    Alias {
        anchor: String,
    },
    /// The start of a list or a map.
    Open {
        anchor: Option<String>,
        is_map: bool,
    },
    /// The end of the innermost list or map.
    Close,
    /// The start of the file or of a document.
    Start,
    /// The end of the file or of a document.
    End,
}

pub struct Parser<'a> {
    /// Initialized, and never moved, because it points to itself and to `text`.
    raw: *mut sys::yaml_parser_t,
    text: &'a str,
}

impl<'a> Parser<'a> {
    pub fn new(text: &'a str) -> Parser<'a> {
        let raw = Box::into_raw(Box::<sys::yaml_parser_t>::new_uninit()).cast();

        // SAFETY: `raw` has the space for a parser, and `text` outlives it.
        unsafe {
            assert!(sys::yaml_parser_initialize(raw).ok, "a failed allocation aborts instead");
            sys::yaml_parser_set_input_string(raw, text.as_ptr(), text.len() as u64);
        }
        Parser { raw, text }
    }

    pub fn next_event(&mut self) -> Result<Event, String> {
        let mut event = MaybeUninit::uninit();

        // SAFETY: The parser is initialized. A successful call initializes the event, which is
        // deleted only after its content has been copied.
        unsafe {
            if !sys::yaml_parser_parse(self.raw, event.as_mut_ptr()).ok {
                return Err(self.error());
            }
            let copied = copy_event(event.assume_init_ref());
            sys::yaml_event_delete(event.as_mut_ptr());
            Ok(copied)
        }
    }

    fn error(&self) -> String {
        // SAFETY: The parser is initialized, and its messages are null or static C strings.
        let parser = unsafe { &*self.raw };
        let problem = unsafe { copy_string(parser.problem.cast()) }.unwrap_or_default();
        let context = unsafe { copy_string(parser.context.cast()) };

        // A forbidden character is found before the text is split into lines.
        if parser.error == sys::YAML_READER_ERROR {
            let before = self.text.bytes().take(parser.problem_offset as usize);
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            return format!("line {line}: {problem}");
        }

        let place =
            |mark: sys::yaml_mark_t| format!("line {} column {}", mark.line + 1, mark.column + 1);
        let mut text = format!("{}: {problem}", place(parser.problem_mark));
        if let Some(context) = context {
            text += &format!(" {context} ({})", place(parser.context_mark));
        }
        text
    }
}

impl Drop for Parser<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` has initialized the parser in a box of this layout.
        unsafe {
            sys::yaml_parser_delete(self.raw);
            drop(Box::from_raw(self.raw.cast::<MaybeUninit<sys::yaml_parser_t>>()));
        }
    }
}

/// # Safety
///
/// The parser must have returned `event`, and it must not have been deleted.
unsafe fn copy_event(event: &sys::yaml_event_t) -> Event {
    // SAFETY: The type says which field of the union is set. A scalar's value is never null, and
    // has `length` bytes. The other pointers are null or C strings.
    unsafe {
        match event.type_ {
            sys::YAML_SCALAR_EVENT => {
                let scalar = &event.data.scalar;
                let bytes = std::slice::from_raw_parts(scalar.value, scalar.length as usize);
                Event::Scalar {
                    anchor: copy_string(scalar.anchor),
                    tag: copy_string(scalar.tag),
                    text: String::from_utf8_lossy(bytes).into_owned(),
                    is_plain: scalar.style == sys::YAML_PLAIN_SCALAR_STYLE,
                }
            }
            sys::YAML_ALIAS_EVENT => {
                Event::Alias { anchor: copy_string(event.data.alias.anchor).unwrap_or_default() }
            }
            sys::YAML_SEQUENCE_START_EVENT => {
                Event::Open { anchor: copy_string(event.data.sequence_start.anchor), is_map: false }
            }
            sys::YAML_MAPPING_START_EVENT => {
                Event::Open { anchor: copy_string(event.data.mapping_start.anchor), is_map: true }
            }
            sys::YAML_SEQUENCE_END_EVENT | sys::YAML_MAPPING_END_EVENT => Event::Close,
            sys::YAML_STREAM_START_EVENT | sys::YAML_DOCUMENT_START_EVENT => Event::Start,
            _ => Event::End,
        }
    }
}

/// # Safety
///
/// `text` must be null, or point to a C string.
unsafe fn copy_string(text: *const u8) -> Option<String> {
    if text.is_null() {
        return None;
    }

    // SAFETY: The caller guarantees it.
    Some(unsafe { CStr::from_ptr(text.cast()) }.to_string_lossy().into_owned())
}
