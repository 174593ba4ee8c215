//! Removes foreign keys from S3 listings.
//!
//! `object_store` fails a whole page at a key that it cannot represent, such as the `Icon\r` of a folder copied from macOS. So
//! the keys are filtered in the HTTP response, before it parses them.

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector};
use object_store::path::Path;

use crate::format::Name;

#[derive(Debug)]
pub(super) struct FilteringConnector {
    /// The number of segments in the archive's prefix.
    pub depth: usize,
}

impl HttpConnector for FilteringConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Filter { client: ReqwestConnector::default().connect(options)?, depth: self.depth }))
    }
}

#[derive(Debug)]
struct Filter {
    client: HttpClient,
    depth: usize,
}

#[async_trait]
impl HttpService for Filter {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));
        let response = self.client.execute(request).await?;
        if !is_listing {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        Ok(HttpResponse::from_parts(head, own_keys(&String::from_utf8_lossy(&body.bytes().await?), self.depth).into()))
    }
}

/// XML escapes `<` in a key, so the tags cannot occur in one.
fn own_keys(listing: &str, depth: usize) -> String {
    let is_own = |object: &str| {
        let key = object.split_once("<Key>")?.1.split_once("</Key>")?.0;
        let name = key.splitn(depth + 1, '/').nth(depth)?;
        Name::parse(&Path::parse(name).ok().filter(|path| path.as_ref() == name)?)
    };
    let kept = listing.split_inclusive("</Contents>").map(|piece| match piece.split_once("<Contents>") {
        Some((before, object)) if is_own(object).is_none() => before,
        _ => piece,
    });
    kept.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_foreign_keys_are_removed() {
        let listing = |names: &[&str]| {
            let objects = names.iter().map(|name| format!("<Contents><Key>a/b&amp;c/increments/{name}</Key></Contents>"));
            format!("<Result>{}<Token>t</Token></Result>", objects.collect::<String>())
        };
        let all = ["", "/x", "000000000001", "000000000001/", "000000000001\r", "000000000002", "Icon&#xD;", ".."];
        assert_eq!(own_keys(&listing(&all), 2), listing(&["000000000001", "000000000002"]));
    }
}
