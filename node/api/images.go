package api

import (
	"context"
	"net/http"
	"net/url"
)

// Image is a downloaded disk image that is cached on this node.
type Image struct {
	Name     string `json:"name"`
	URL      string `json:"url"`
	Path     string `json:"path"`
	Checksum string `json:"checksum,omitempty"` // verified checksum; empty if none is published
	Fetched  Time   `json:"fetched"`
	Bytes    int64  `json:"bytes"`
}

// ImageOptions selects the image to download.
type ImageOptions struct {
	URL      string `json:"url"`
	Checksum string `json:"checksum"` // empty means the checksum published next to the image
}

// ImageDownloadProgress is the progress of an image download. Image is set when the download is complete.
type ImageDownloadProgress struct {
	URL        string `json:"url"`
	DoneBytes  int64  `json:"done_bytes"`
	TotalBytes int64  `json:"total_bytes"` // 0 if the server reports no size
	Image      *Image `json:"image,omitempty"`
}

// ImageCacheManager manages this node's image cache.
type ImageCacheManager interface {
	// FetchImage downloads an image, unless the image is already cached.
	FetchImage(ctx context.Context, options ImageOptions, onProgress func(ImageDownloadProgress)) (ImageDownloadProgress, error)
	// ListImages lists the cached images.
	ListImages(ctx context.Context) ([]Image, error)
	// RemoveImage deletes an image, identified by its name or URL.
	RemoveImage(ctx context.Context, name string) error
}

func (b *Backend) listImages(r request) ([]Image, error) {
	return b.Images.ListImages(r.Context())
}

func (b *Backend) fetchImage(r request, options ImageOptions, onProgress func(ImageDownloadProgress)) (ImageDownloadProgress, error) {
	return b.Images.FetchImage(r.Context(), options, onProgress)
}

func (b *Backend) removeImage(r request) (empty, error) {
	return empty{}, b.Images.RemoveImage(r.Context(), r.query("name"))
}

// FetchImage makes the node download an image, unless the image is already cached. It calls
// onProgress with each progress update.
func (c *Client) FetchImage(ctx context.Context, options ImageOptions, onProgress func(ImageDownloadProgress) error) (ImageDownloadProgress, error) {
	last, err := streamCall(ctx, c, "/v1/images", "fetch "+options.URL, options, onProgress)
	if err == nil && last.Image == nil {
		err = Errorf(Unreachable, "the agent stopped reporting the progress").WithHint("Run the same command again to resume the download.")
	}
	return last, err
}

// Images lists the images cached on the node.
func (c *Client) Images(ctx context.Context) (out []Image, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/images", nil, &out)
}

// RemoveImage deletes a cached image, identified by its name or URL.
func (c *Client) RemoveImage(ctx context.Context, nameOrURL string) error {
	return c.call(ctx, http.MethodDelete, "/v1/images?"+url.Values{"name": {nameOrURL}}.Encode(), nil, nil)
}
