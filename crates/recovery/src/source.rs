//! Error chains through the adapters' errors.
//!
//! They implement `Error` for any printable inner type, including `&str` and `Box<dyn Error>`, so the trait's `source`
//! cannot return the inner error. Each therefore has an inherent `source`, and `boxed` for use as `dyn Error`.

use alloc::boxed::Box;
use alloc::string::{String, ToString};
use core::error::Error;
use core::fmt;

#[cfg(feature = "circuit-breaker")]
use crate::circuit_breaker::Called;
#[cfg(feature = "retry")]
use crate::retry::GaveUp;
#[cfg(all(feature = "tokio", feature = "idempotency"))]
use crate::tokio::Grounded;

type BoxError = Box<dyn Error + Send + Sync>;

#[derive(Debug)]
struct Chained {
    message: String,
    source: BoxError,
}

impl fmt::Display for Chained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for Chained {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.source)
    }
}

/// Defines `source` and `boxed` for a wrapper whose inner error `$pattern` binds to `$inner`.
macro_rules! chain {
    ($wrapper:ident, $inner:ident in $pattern:pat) => {
        impl<E: Error + 'static> $wrapper<E> {
            /// Returns the operation's own error, or the reason why it was not run if there is one.
            #[allow(irrefutable_let_patterns, reason = "a struct always has its inner error")]
            pub fn source(&self) -> Option<&(dyn Error + 'static)> {
                if let $pattern = self { Some($inner) } else { Error::source(self) }
            }
        }

        impl<E: Into<BoxError> + fmt::Debug + fmt::Display + Send + Sync + 'static> $wrapper<E> {
            /// Converts to a `dyn Error` with the same message, whose `source` is the operation's own error.
            #[allow(irrefutable_let_patterns, reason = "a struct always has its inner error")]
            pub fn boxed(self) -> BoxError {
                let message = self.to_string();
                let $pattern = self else { return Box::new(self) };
                Box::new(Chained { message, source: $inner.into() })
            }
        }
    };
}

#[cfg(feature = "retry")]
chain!(GaveUp, error in GaveUp { error, .. });
#[cfg(feature = "circuit-breaker")]
chain!(Called, error in Called::Failed(error));
#[cfg(all(feature = "tokio", feature = "idempotency"))]
chain!(Grounded, error in Grounded::Failed(error));
