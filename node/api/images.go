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

// ImageWork is the progress of an image download. Image is set when the download is complete.
type ImageWork struct {
	URL        string `json:"url"`
	DoneBytes  int64  `json:"done_bytes"`
	TotalBytes int64  `json:"total_bytes"` // 0 if the server reports no size
	Image      *Image `json:"image,omitempty"`
}

// ImageKeeper manages this node's image cache.
type ImageKeeper interface {
	FetchImage(ctx context.Context, options ImageOptions, tell func(ImageWork)) (ImageWork, error)
	ListImages(ctx context.Context) ([]Image, error)
	// RemoveImage deletes an image, identified by its name or URL.
	RemoveImage(ctx context.Context, name string) error
}

func (b *Backend) imageRoutes(mux *routeMux) {
	mux.HandleFunc("GET /v1/images", jsonHandler(b, func(r *http.Request) (any, error) { return b.Images.ListImages(r.Context()) }))
	mux.HandleFunc("DELETE /v1/images", jsonHandler(b, func(r *http.Request) (any, error) {
		return nil, b.Images.RemoveImage(r.Context(), r.URL.Query().Get("name"))
	}))
	mux.HandleFunc("POST /v1/images", func(w http.ResponseWriter, r *http.Request) {
		var options ImageOptions
		if err := readJSON(r, &options); err != nil {
			b.writeError(w, r, err)
			return
		}
		streamProgress(b, w, r, func(onProgress func(ImageWork)) (ImageWork, error) {
			return b.Images.FetchImage(r.Context(), options, onProgress)
		})
	})
}

// FetchImage makes the node download an image, unless the image is already cached. It calls
// onProgress with each progress update.
func (c *Client) FetchImage(ctx context.Context, options ImageOptions, onProgress func(ImageWork) error) (ImageWork, error) {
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
func (c *Client) RemoveImage(ctx context.Context, name string) error {
	return c.call(ctx, http.MethodDelete, "/v1/images?"+url.Values{"name": {name}}.Encode(), nil, nil)
}
