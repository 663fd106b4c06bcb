package repository

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"vmctl/vm/redact"
	"vmctl/vm/wait"
)

// S3Backend is a Backend on an S3-compatible server.
type S3Backend struct {
	client atomic.Pointer[regionalClient]
	url    string
	bucket string
	prefix string

	host     string
	options  minio.Options // client options, except for the region
	secrets  []string
	attempts int
	clock    *serverClock
}

// regionalClient is a client that signs requests for one region.
type regionalClient struct {
	*minio.Core
	region string
}

// S3BackendOptions holds the address of a bucket and the credentials for it. Credentials are never
// taken from the environment or from an instance metadata service.
type S3BackendOptions struct {
	// URL is https://HOST/BUCKET or https://HOST/BUCKET/PREFIX. A leading s3: is allowed, and
	// https:// may be omitted.
	URL                  string
	AccessKey, SecretKey string
	SessionToken         string // for temporary credentials
	Region               string // discovered automatically if empty, or if the server reports another region
	CA                   string // PEM certificates to trust in addition to the host's
	// Attempts is how often a request is tried, over a few seconds. The default is 10.
	Attempts int
	// WrapConn, if not nil, wraps each TCP connection below TLS. It gets the address that was dialled.
	WrapConn func(conn net.Conn, address string) net.Conn
}

var (
	errNoBucket = errors.New("there is no bucket")
	errDailyCap = errors.New("the account has reached a daily cap; raise it at the provider, or wait for the next day")
)

// Bucket errors that the user can fix.
var (
	ErrUntrustedCert = errors.New("the server's certificate is not trusted")
	ErrSessionToken  = errors.New("the session token has expired or is not valid")
)

// requestTimeout limits the transfer of one file, including retries. It is long enough for a 16 MiB
// pack file at 30 KiB/s.
const requestTimeout = 10 * time.Minute

// NewS3Backend validates the options and returns the backend. It does not contact the server.
func NewS3Backend(options S3BackendOptions) (*S3Backend, error) {
	text := strings.TrimPrefix(options.URL, "s3:")
	if !strings.Contains(text, "://") {
		text = "https://" + text
	}
	u, err := url.Parse(text)
	if err != nil { // do not return err, which may quote part of a password
		return nil, fmt.Errorf("bucket %q: this is not a valid URL", "s3:"+redact.URL(text))
	}
	bucket, prefix, _ := strings.Cut(strings.Trim(u.Path, "/"), "/")
	if u.User != nil || strings.Contains(bucket, "@") {
		return nil, fmt.Errorf("invalid bucket URL %q: the URL must not contain an access key", "s3:"+redact.URL(text))
	}
	if u.Scheme != "http" && u.Scheme != "https" || u.Host == "" || bucket == "" || u.RawQuery != "" {
		return nil, fmt.Errorf("invalid bucket URL %q: it should look like https://HOST/BUCKET/PREFIX", redact.Text(options.URL))
	}
	if prefix != "" {
		prefix += "/"
	}
	transport, err := bucketTransport(u.Scheme == "https", options.CA)
	if err != nil {
		return nil, fmt.Errorf("bucket %s: %w", text, err)
	}
	if options.WrapConn != nil {
		wrapConnections(transport, options.WrapConn)
	}
	b := &S3Backend{
		url:      text,
		bucket:   bucket,
		prefix:   prefix,
		host:     u.Host,
		attempts: options.Attempts,
		secrets:  []string{options.SecretKey, options.SessionToken},
		clock:    &serverClock{next: transport, hostTime: time.Now},
	}
	b.options = minio.Options{
		Creds:     credentials.NewStaticV4(options.AccessKey, options.SecretKey, options.SessionToken),
		Secure:    u.Scheme == "https",
		Transport: proxyChecker{b.clock},
		// Disable minio's own retries. A retry would rewind a request body that the previous
		// attempt's connection may still be reading.
		MaxRetries: 1,
	}
	if err := b.setRegion(options.Region); err != nil {
		return nil, fmt.Errorf("bucket %s: %w", text, err)
	}
	if b.attempts <= 0 {
		b.attempts = 10
	}
	return b, nil
}

func bucketTransport(secure bool, ca string) (*http.Transport, error) {
	transport, err := minio.DefaultTransport(secure)
	if err != nil || !secure || ca == "" {
		return transport, err
	}
	roots, err := x509.SystemCertPool()
	if err != nil { // a host may have no system roots
		roots = x509.NewCertPool()
	}
	if !roots.AppendCertsFromPEM([]byte(ca)) {
		return nil, errors.New("the CA contains no certificate in PEM format")
	}
	transport.TLSClientConfig.RootCAs = roots
	return transport, nil
}

func wrapConnections(transport *http.Transport, wrap func(net.Conn, string) net.Conn) {
	dial := transport.DialContext
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}

		return wrap(conn, address), nil
	}
}

// setRegion makes subsequent requests use a signature for region.
func (b *S3Backend) setRegion(region string) error {
	options := b.options
	options.Region = region
	core, err := minio.NewCore(b.host, &options)
	if err == nil {
		b.client.Store(&regionalClient{core, region})
	}
	return err
}

// inRegion sends a request, and repeats it once if the server reports that the bucket is in another
// region. The configured region may be wrong, because it can come from the user's AWS_REGION
// default.
func (b *S3Backend) inRegion(ctx context.Context, request func(ctx context.Context) error) error {
	used := b.client.Load().region
	err := request(ctx)
	answer, _ := errors.AsType[minio.ErrorResponse](err)
	wrong := answer.StatusCode == http.StatusMovedPermanently || answer.StatusCode == http.StatusBadRequest || answer.StatusCode == http.StatusForbidden
	switch {
	case wrong && answer.Region != "" && answer.Region != used && b.setRegion(answer.Region) == nil:
		return request(ctx)
	case answer.Code == minio.AuthorizationHeaderMalformed && answer.Region == "" && used != "" && b.setRegion("") == nil: // discover the region
		return request(ctx)
	}
	return err
}

// withRetry repeats a request while the server is unreachable or busy, up to b.attempts times.
func (b *S3Backend) withRetry(ctx context.Context, request func(ctx context.Context) error) (err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	pause := 100 * time.Millisecond
	for attempt := 1; ; attempt++ {
		err = b.translateError(ctx, b.inRegion(ctx, request))
		isLasting := errors.Is(err, errNoBucket) || errors.Is(err, ErrUntrustedCert) || errors.Is(err, errDailyCap)
		if !errors.Is(err, ErrUnreachable) || isLasting || attempt >= b.attempts {
			return err
		}
		if !wait.Sleep(ctx, pause) {
			return err
		}
		pause = min(2*pause, 2*time.Second)
	}
}

func (b *S3Backend) String() string { return b.url }

// InitLayout creates the bucket if it does not exist.
func (b *S3Backend) InitLayout(ctx context.Context, _ []string) error {
	return b.ensureBucket(ctx, minio.MakeBucketOptions{})
}

func (b *S3Backend) ensureBucket(ctx context.Context, options minio.MakeBucketOptions) error {
	// The answer to a HEAD has no body, so it could not tell a missing bucket from a proxy's 404.
	err := b.List(ctx, headerFile, func(string, int64) error { return nil })
	if !errors.Is(err, errNoBucket) {
		return err
	}

	return b.withRetry(ctx, func(ctx context.Context) error {
		client := b.client.Load()
		options.Region = client.region
		err := client.MakeBucket(ctx, b.bucket, options)
		if minio.ToErrorResponse(err).Code == minio.BucketAlreadyOwnedByYou { // the answer to an earlier attempt was lost
			return nil
		}
		return err
	})
}

// Put uploads an object in a single request.
func (b *S3Backend) Put(ctx context.Context, name string, data []byte) error {
	_, err := b.putVersion(ctx, name, data, time.Time{})
	return err
}

// putVersion uploads an object, with a lock unless lockedUntil is zero.
func (b *S3Backend) putVersion(ctx context.Context, name string, data []byte, lockedUntil time.Time) (versionID string, err error) {
	options := minio.PutObjectOptions{DisableMultipart: true, SendContentMd5: true, ContentType: "application/octet-stream"}
	if !lockedUntil.IsZero() {
		options.Mode, options.RetainUntilDate = minio.Compliance, lockedUntil
	}

	err = b.withRetry(ctx, func(ctx context.Context) error {
		info, err := b.client.Load().Client.PutObject(ctx, b.bucket, b.prefix+name, bytes.NewReader(data), int64(len(data)), options)
		versionID = info.VersionID
		return err
	})
	return versionID, err
}

// Get reads a range of an object.
func (b *S3Backend) Get(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	return b.getVersion(ctx, name, "", offset, length)
}

// getVersion is like Get. An empty versionID stands for the latest version.
func (b *S3Backend) getVersion(ctx context.Context, name, versionID string, offset, length int64) (data []byte, err error) {
	if length <= 0 {
		return nil, nil
	}
	options := minio.GetObjectOptions{VersionID: versionID}
	if err := options.SetRange(offset, offset+length-1); err != nil {
		return nil, err
	}
	err = b.withRetry(ctx, func(ctx context.Context) error {
		body, _, _, err := b.client.Load().GetObject(ctx, b.bucket, b.prefix+name, options)
		if minio.ToErrorResponse(err).StatusCode == http.StatusRequestedRangeNotSatisfiable {
			data = nil // offset is at or past the end
			return nil
		}
		if err != nil {
			return err
		}
		data, err = io.ReadAll(io.LimitReader(body, length))
		return errors.Join(err, body.Close())
	})
	if err != nil {
		return nil, err
	}
	return data, nil
}

// List calls the callback for every object below prefix.
func (b *S3Backend) List(ctx context.Context, prefix string, visit func(name string, size int64) error) error {
	var objects []minio.ObjectInfo
	if err := b.withRetry(ctx, func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel() // stops minio's paging goroutine
		objects = objects[:0]
		for object := range b.client.Load().Client.ListObjects(ctx, b.bucket, minio.ListObjectsOptions{Prefix: b.prefix + prefix, Recursive: true}) {
			if object.Err != nil {
				return object.Err
			}
			objects = append(objects, minio.ObjectInfo{Key: object.Key, Size: object.Size})
		}
		return ctx.Err()
	}); err != nil {
		return err
	}
	for _, object := range objects {
		if err := visit(strings.TrimPrefix(object.Key, b.prefix), object.Size); err != nil {
			return err
		}
	}
	return nil
}

// Remove removes an object.
func (b *S3Backend) Remove(ctx context.Context, name string) error {
	err := b.withRetry(ctx, func(ctx context.Context) error {
		return b.client.Load().RemoveObject(ctx, b.bucket, b.prefix+name, minio.RemoveObjectOptions{})
	})
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	return err
}

// translateError maps an S3 error to this package's errors. An error that is not a response from
// the server is a network failure.
func (b *S3Backend) translateError(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return errors.Join(ctx.Err(), err)
	}
	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return fmt.Errorf("%w: %s: %w: %w", ErrUnreachable, b.url, ErrUntrustedCert, err)
	}
	answer, _ := errors.AsType[minio.ErrorResponse](err)
	if masked := redact.KnownSecrets(answer.Message, b.secrets); masked != answer.Message { // the server's message may quote the request's credentials
		answer.Message = masked
		err = answer
	}
	if isFull(answer) {
		return fmt.Errorf("%w in %s: %w", ErrFull, b.url, err)
	}
	if isAtCap(answer, "cap exceeded") {
		return fmt.Errorf("%w: %s: %w: %w", ErrUnreachable, b.url, errDailyCap, err)
	}

	switch answer.Code {
	case "ExpiredToken", "InvalidToken", "InvalidTokenId", "TokenRefreshRequired":
		return fmt.Errorf("%s refuses the access key: %w: %w", b.url, ErrSessionToken, err)
	case minio.NoSuchKey, minio.NoSuchVersion:
		return fmt.Errorf("%w: %s has no %s", ErrNotFound, b.url, answer.Key)
	case minio.NoSuchBucket:
		return fmt.Errorf("%w: %w %s", ErrUnreachable, errNoBucket, b.url)
	case minio.AccessDenied:
		return fmt.Errorf("%s refuses the access key: %w", b.url, accessDeniedError{err})
	case minio.InvalidAccessKeyID, minio.SignatureDoesNotMatch:
		return fmt.Errorf("%s refuses the access key: %w", b.url, err)
	}
	if answer.StatusCode == 0 || answer.StatusCode >= http.StatusInternalServerError || isBusy(answer) {
		return fmt.Errorf("%w: %s: %w", ErrUnreachable, b.url, err)
	}
	return fmt.Errorf("%s: %w", b.url, err)
}

func isFull(answer minio.ErrorResponse) bool {
	switch answer.Code {
	case "XMinioStorageFull", "QuotaExceeded", "XMinioAdminBucketQuotaExceeded", "InsufficientStorage":
		return true
	}
	return answer.StatusCode == http.StatusInsufficientStorage || isAtCap(answer, "storage cap exceeded")
}

// isAtCap recognizes the caps of Backblaze B2 on storage, downloads and transactions. Only the text tells them from a
// refused key.
func isAtCap(answer minio.ErrorResponse, text string) bool {
	return answer.StatusCode == http.StatusForbidden && strings.Contains(strings.ToLower(answer.Message), text)
}

// accessDeniedError wraps an S3 AccessDenied response so that it matches fs.ErrPermission.
type accessDeniedError struct{ error }

func (r accessDeniedError) Unwrap() error        { return r.error }
func (r accessDeniedError) Is(target error) bool { return target == fs.ErrPermission }

// isBusy reports whether the same request may succeed later. Some servers signal overload with a
// 4xx status.
func isBusy(answer minio.ErrorResponse) bool {
	switch answer.StatusCode {
	case http.StatusRequestTimeout, http.StatusTooManyRequests:
		return true
	}
	return answer.Code == "RequestTimeout" || answer.Code == "SlowDown"
}
