package repository

import (
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"slices"

	"github.com/minio/minio-go/v7"
)

// maxErrorDocument is how much of an error's body is read.
const maxErrorDocument = 64 << 10

// proxyError is the status of an answer that the S3 server has not sent.
type proxyError int

func (status proxyError) Error() string {
	return fmt.Sprintf("the answer %d %s does not come from an S3 server; check the URL, and any proxy in front of the server",
		int(status), http.StatusText(int(status)))
}

// Is lets a repository be checked behind a proxy that only allows reading.
func (status proxyError) Is(target error) bool {
	return status == http.StatusForbidden && target == fs.ErrPermission
}

// proxyChecker turns a 403 or 404 that the S3 server has not sent into a failure of the network. A proxy answers so if it
// has no route to the server or blocks the request, and minio would report a refused key, or a missing file or bucket.
type proxyChecker struct {
	next http.RoundTripper
}

func (c proxyChecker) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := c.next.RoundTrip(request)
	if err != nil || (response.StatusCode != http.StatusForbidden && response.StatusCode != http.StatusNotFound) {
		return response, err
	}

	body, err := io.ReadAll(io.LimitReader(response.Body, maxErrorDocument))
	_ = response.Body.Close()
	if err != nil {
		return nil, err
	}
	if !isFromS3(request, response, body) {
		return nil, proxyError(response.StatusCode)
	}

	response.Body = io.NopCloser(bytes.NewReader(body))
	return response, nil
}

// The codes for a bucket without object lock, and for a version without a lock.
const (
	codeNoLockConfiguration = "ObjectLockConfigurationNotFoundError"
	codeNoLock              = "NoSuchObjectLockConfiguration"
)

func isFromS3(request *http.Request, response *http.Response, body []byte) bool {
	var answer minio.ErrorResponse
	_ = xml.Unmarshal(body, &answer) // anything but an error document leaves the code empty
	hasRequestID := response.Header.Get("X-Amz-Request-Id") != ""

	switch {
	case response.StatusCode == http.StatusForbidden:
		return answer.Code != "" || hasRequestID
	case slices.Contains([]string{minio.NoSuchBucket, minio.NoSuchVersion, codeNoLockConfiguration, codeNoLock}, answer.Code):
		return true
	case request.Method == http.MethodPut && !request.URL.Query().Has("retention"): // an upload needs no file
		return false
	case len(body) == 0:
		return hasRequestID
	}
	return answer.Code == minio.NoSuchKey
}
