//! Lets a `for` loop read a watch or a subscription.

use crate::node::watch::{Change, Watch};
use crate::runtime::subscription::Subscription;

/// A blocking iterator over a [`Watch`] or a [`Subscription`], which ends when the node stops.
///
/// ```
/// let node = grapevine_cluster::Node::builder().initial("port", 80).start()?;
/// let watch = node.watch("port");
/// node.stop();
/// for change in watch {
///     println!("{change:?}");
/// }
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Debug)]
pub struct Iter<S>(S);

macro_rules! iterate {
    ([$($generics:tt)*] $source:ty => $item:ty) => {
        impl<$($generics)*> IntoIterator for $source {
            type Item = $item;
            type IntoIter = Iter<Self>;

            fn into_iter(self) -> Iter<Self> {
                Iter(self)
            }
        }

        impl<$($generics)*> Iterator for Iter<$source> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                self.0.recv()
            }
        }
    };
}

iterate!([T] Watch<T> => Change<T>);
iterate!([T] &Watch<T> => Change<T>);
iterate!([E] Subscription<E> => E);
iterate!([E] &Subscription<E> => E);
