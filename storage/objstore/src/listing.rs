//! Repairs listing pages before `object_store` parses them.
//!
//! `object_store` fails a whole listing on one key that it cannot represent, such as `a//b`. Such keys never belong to
//! a block, so they are removed. It also treats a truncated page without a continuation token as the last one, so such
//! pages get a token that carries the marker of a version 1 listing.

use super::client::{buffered, fatal, parameter};
use anyhow::{Context, ensure};
use object_store::{
    client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService},
    path::Path,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quick_xml::{Reader, escape::unescape, events::Event};

/// Prefix of the continuation tokens that this module makes up. The rest of such a token is a URL-encoded listing
/// marker.
pub(super) const MARKER_TOKEN: &str = "narthex-marker:";

#[derive(Debug)]
pub(super) struct Listings(pub(super) HttpClient);

#[async_trait::async_trait]
impl HttpService for Listings {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let lists =
            parameter(&request, "list-type").is_some() || parameter(&request, "comp").as_deref() == Some("list");
        let token = parameter(&request, "continuation-token");
        let response = self.0.execute(request).await?;
        if !lists || !response.status().is_success() {
            return Ok(response);
        }
        let (head, page) = buffered(response).await?.into_parts();
        let page = repair(&page, token.as_deref())
            .context("invalid listing")
            .map_err(fatal)?;
        Ok(HttpResponse::from_parts(head, page.into()))
    }
}

/// Returns the text of the first XML element called `name`, or `None` if it is missing or empty.
pub(super) fn xml_text(xml: &str, name: &str) -> Option<String> {
    let xml = xml.trim_start_matches('\u{feff}');
    let mut reader = Reader::from_str(xml);
    loop {
        match reader.read_event().ok()? {
            Event::Start(tag) if tag.local_name().as_ref() == name.as_bytes() => {
                let span = reader.read_to_end(tag.name()).ok()?;
                let raw = xml
                    .get(span.start as usize..span.end as usize)
                    .filter(|raw| !raw.is_empty())?;
                return match raw.strip_prefix("<![CDATA[") {
                    Some(text) => text.strip_suffix("]]>").map(str::to_owned),
                    None => unescape(raw).ok().map(String::from),
                };
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}

/// Removes unrepresentable keys from a listing page, and adds a continuation token if one is missing. `previous` is the
/// token that requested this page.
pub(super) fn repair(page: &str, previous: Option<&str>) -> anyhow::Result<String> {
    let page = page.trim_start_matches('\u{feff}');
    let mut reader = Reader::from_str(page);
    let mut out = String::with_capacity(page.len());
    let (mut is_listing, mut truncated, mut token, mut marker, mut last) = (false, false, None, None, None);
    loop {
        let start = reader.buffer_position() as usize;
        let event = reader.read_event()?;
        let name = match &event {
            Event::Start(tag) | Event::Empty(tag) => str::from_utf8(tag.local_name().into_inner())?,
            Event::Eof => break,
            _ => "",
        };
        if !is_listing {
            is_listing = ["ListBucket", "ListObjects", "EnumerationResults"]
                .iter()
                .any(|root| name.starts_with(root));
        } else if let Event::Start(tag) = &event
            && name != "Blobs"
        {
            reader.read_to_end(tag.name())?;
        }
        let element = page
            .get(start..reader.buffer_position() as usize)
            .context("malformed XML")?;
        let mut entry = |field, suffix| {
            let key = xml_text(element, field);
            let path = key.as_deref().map(|key| key.strip_suffix(suffix).unwrap_or(key));
            let is_valid = path.is_some_and(|path| Path::parse(path).is_ok_and(|parsed| parsed.as_ref() == path));
            last = last.take().max(key);
            is_valid
        };
        match name {
            "Contents" if !entry("Key", "") => continue,
            "CommonPrefixes" if !entry("Prefix", "/") => continue,
            "Blob" if !entry("Name", "") => continue,
            "BlobPrefix" if !entry("Name", "/") => continue,
            "IsTruncated" => {
                truncated = xml_text(element, name).is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
            }
            "NextMarker" => marker = xml_text(element, name),
            "NextContinuationToken" => match xml_text(element, name) {
                None => continue,
                text => token = text,
            },
            _ => {}
        }
        out.push_str(element);
    }
    ensure!(
        is_listing,
        "the response is not a list of objects; check the endpoint and bucket_lookup_type"
    );
    if truncated && token.is_none() {
        let marker = marker
            .or(last)
            .context("a truncated page has neither keys nor a marker")?;
        let token = token.insert(format!(
            "{MARKER_TOKEN}{}",
            utf8_percent_encode(&marker, NON_ALPHANUMERIC)
        ));
        let end = out.rfind("</").context("malformed XML")?;
        out.insert_str(end, &format!("<NextContinuationToken>{token}</NextContinuationToken>"));
    }
    ensure!(
        token.is_none() || token.as_deref() != previous,
        "the server returned the same page twice"
    );
    Ok(out)
}
