package api

import (
	"context"
	"io"
	"net/http"
	"net/url"
	"strconv"
)

const uploadPath = "/v1/images/upload"

// IsUpload reports whether a request's body is a file, which must be streamed and has no size limit.
func IsUpload(r *http.Request) bool { return r.Method == http.MethodPut && r.URL.Path == uploadPath }

// ImageUploader receives files.
type ImageUploader interface {
	// UploadImage stores a disk image, ISO image or export file. size is -1 if it is unknown.
	UploadImage(ctx context.Context, name string, size int64, content io.Reader) (Image, error)
}

func (b *Backend) uploadImage(r request) (Image, error) {
	return b.Uploader.UploadImage(r.Context(), r.query("name"), r.ContentLength, &uploadReader{request: r.Request})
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
