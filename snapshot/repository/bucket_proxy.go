package repository

import (
	"bytes"
	"encoding/xml"
	"errors"
	"io"
	"net/http"

	"github.com/minio/minio-go/v7"
)

var errNotFromS3 = errors.New("the answer 404 Not Found does not come from an S3 server; check the URL, and any proxy in front of the server")

// maxErrorDocument is how much of a 404's body is read.
const maxErrorDocument = 64 << 10

// notFoundChecker turns a 404 that the S3 server has not sent into a failure of the network. A reverse proxy answers
// so while it has no route to the server, and minio would report a missing file or bucket.
type notFoundChecker struct {
	next http.RoundTripper
}

func (c notFoundChecker) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := c.next.RoundTrip(request)
	if err != nil || response.StatusCode != http.StatusNotFound {
		return response, err
	}

	body, err := io.ReadAll(io.LimitReader(response.Body, maxErrorDocument))
	_ = response.Body.Close()
	if err != nil {
		return nil, err
	}
	if !isNotFoundFromS3(request.Method, response.Header, body) {
		return nil, errNotFromS3
	}

	response.Body = io.NopCloser(bytes.NewReader(body))
	return response, nil
}

func isNotFoundFromS3(method string, header http.Header, body []byte) bool {
	var answer minio.ErrorResponse
	_ = xml.Unmarshal(body, &answer) // anything but an error document leaves the code empty

	switch {
	case answer.Code == minio.NoSuchBucket:
		return true
	case method == http.MethodPut: // an upload needs no file
		return false
	case len(body) == 0:
		return header.Get("X-Amz-Request-Id") != ""
	}
	return answer.Code == minio.NoSuchKey
}
