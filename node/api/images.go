package api

import (
	"context"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"sync"
	"time"
)

// Image is a downloaded disk image that is cached on this node.
type Image struct {
	Name     string `json:"name"`
	URL      string `json:"url"`
	Path     string `json:"path"`
	Checksum string `json:"checksum,omitempty"` // verified checksum; empty if none is published
	Fetched  Time   `json:"fetched"`
	Bytes    int64  `json:"bytes"`
	Node     string `json:"node,omitempty"` // set in a list of all nodes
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

func (b *Backend) listImages(r request) ([]Image, error) {
	if r.flag("all") {
		return b.Library.AllImages(r.Context())
	}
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

const uploadPath = "/v1/images/upload"

// IsUpload reports whether a request's body is a file, which must be streamed and has no size limit.
func IsUpload(r *http.Request) bool {
	return r.Method == http.MethodPut && (r.URL.Path == uploadPath || r.URL.Path == packageUploadPath)
}

// ImageUpload describes the file in an upload.
type ImageUpload struct {
	Name     string
	Size     int64 // -1 if it is unknown
	IfAbsent bool  // refuse to replace an upload of that name
}

func (b *Backend) uploadImage(r request) (Image, error) {
	upload := ImageUpload{Name: r.query("name"), Size: r.ContentLength, IfAbsent: r.flag("if_absent")}
	return b.Images.UploadImage(r.Context(), upload, &uploadReader{request: r.Request})
}

// uploadReader reports how much of a request's body has arrived as the progress of its job.
type uploadReader struct {
	request *http.Request
	read    int64
}

func (u *uploadReader) Read(p []byte) (int, error) {
	n, err := u.request.Body.Read(p)
	u.read += int64(n)
	ReportJobProgress(u.request.Context(), map[string]int64{"done_bytes": u.read, "total_bytes": u.request.ContentLength})
	return n, err
}

// uploadIdleTimeout ends an upload whose client has stopped sending.
const uploadIdleTimeout = time.Minute

// uploadLinger is how long the rest of a refused upload is discarded. If the connection closed at once, the client or a proxy
// would report its failed write instead of the refusal.
const uploadLinger = 3 * time.Second

// SuperviseUpload makes a read of an upload fail after uploadIdleTimeout, and as soon as the request is cancelled. It also
// gets an early response through to the client.
func SuperviseUpload(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if IsUpload(r) && r.ContentLength != 0 {
			control := http.NewResponseController(w)
			body := &deadlineBody{ReadCloser: r.Body, control: control}
			_ = control.EnableFullDuplex() // otherwise the server waits for more of a refused upload before it responds
			w.Header().Set("Connection", "close")
			defer func() {
				if body.setDeadline(time.Now().Add(uploadLinger), true) && control.Flush() == nil {
					_, _ = io.Copy(io.Discard, body.ReadCloser) // ends when the client has read the response and hangs up
				}
			}()
			defer context.AfterFunc(r.Context(), func() { body.setDeadline(time.Unix(1, 0), true) })()
			r = r.WithContext(r.Context())
			r.Body = body
		}
		next(w, r)
	}
}

type deadlineBody struct {
	io.ReadCloser
	mu      sync.Mutex
	control *http.ResponseController // nil once the deadline is final, because a proxy can read after its handler has returned
}

// Close leaves the body to the server, so that it can still be drained after a proxy has given up.
func (b *deadlineBody) Close() error { return nil }

func (b *deadlineBody) Read(p []byte) (int, error) {
	b.setDeadline(time.Now().Add(uploadIdleTimeout), false)
	n, err := b.ReadCloser.Read(p)
	if err != nil && err != io.EOF {
		b.setDeadline(time.Unix(1, 0), true)
	}
	b.setDeadline(time.Time{}, err != nil) // HTTP/2 would also count the time between reads
	return n, err
}

func (b *deadlineBody) setDeadline(deadline time.Time, final bool) (isSet bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if isSet = b.control != nil; isSet {
		_ = b.control.SetReadDeadline(deadline) // fails only on a closed connection
	}
	if final {
		b.control = nil
	}
	return isSet
}

// UploadImage stores size bytes as an image on the node.
func (c *Client) UploadImage(ctx context.Context, name string, size int64, content io.Reader) (out Image, err error) {
	header := http.Header{"Content-Length": {strconv.FormatInt(size, 10)}}
	response, err := c.open(ctx, http.MethodPut, uploadPath+"?"+url.Values{"name": {name}}.Encode(), content, header)
	if err != nil {
		return out, err
	}
	defer response.Body.Close()
	return out, c.decode(response.Body, &out)
}
