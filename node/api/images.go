package api

import (
	"context"
	"net/http"
	"net/url"
)

// Image is one that was fetched from the network, and is kept on this node.
type Image struct {
	Name     string `json:"name"`
	URL      string `json:"url"`
	Path     string `json:"path"`
	Checksum string `json:"checksum,omitempty"` // that it was compared with; empty: none is published
	Fetched  Time   `json:"fetched"`
	Bytes    int64  `json:"bytes"`
}

// ImageOptions say what is fetched.
type ImageOptions struct {
	URL      string `json:"url"`
	Checksum string `json:"checksum"` // empty: the one that is published beside it
}

// ImageWork is how far a fetch is; with an Image it is done.
type ImageWork struct {
	URL        string `json:"url"`
	DoneBytes  int64  `json:"done_bytes"`
	TotalBytes int64  `json:"total_bytes"` // 0: the server does not say
	Image      *Image `json:"image,omitempty"`
}

// ImageKeeper keeps images on this node.
type ImageKeeper interface {
	FetchImage(ctx context.Context, options ImageOptions, tell func(ImageWork)) (ImageWork, error)
	ListImages(ctx context.Context) ([]Image, error)
	// RemoveImage takes a name or an address.
	RemoveImage(ctx context.Context, name string) error
}

func (b *Backend) imageRoutes(mux *routes) {
	mux.HandleFunc("GET /v1/images", reply(b, func(r *http.Request) (any, error) { return b.Images.ListImages(r.Context()) }))
	mux.HandleFunc("DELETE /v1/images", reply(b, func(r *http.Request) (any, error) {
		return nil, b.Images.RemoveImage(r.Context(), r.URL.Query().Get("name"))
	}))
	mux.HandleFunc("POST /v1/images", func(w http.ResponseWriter, r *http.Request) {
		var options ImageOptions
		if err := readJSON(r, &options); err != nil {
			b.fail(w, r, err)
			return
		}
		progress(b, w, r, func(tell func(ImageWork)) (ImageWork, error) {
			return b.Images.FetchImage(r.Context(), options, tell)
		})
	})
}

// FetchImage has the node fetch an image, unless it has it. each is called with the progress.
func (c *Client) FetchImage(ctx context.Context, options ImageOptions, each func(ImageWork) error) (ImageWork, error) {
	last, err := carryOutAt(ctx, c, "/v1/images", "fetch "+options.URL, options, each)
	if err == nil && last.Image == nil {
		err = Errorf(Unreachable, "the agent stopped reporting the progress").WithHint("The same command goes on where it was.")
	}
	return last, err
}

// Images lists those that the node keeps.
func (c *Client) Images(ctx context.Context) (out []Image, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/images", nil, &out)
}

// RemoveImage deletes one, by its name or address.
func (c *Client) RemoveImage(ctx context.Context, name string) error {
	return c.call(ctx, http.MethodDelete, "/v1/images?"+url.Values{"name": {name}}.Encode(), nil, nil)
}
