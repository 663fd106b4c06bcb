//go:build long

package repository

import (
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"

	"vmctl/snapshot/repository/s3test"
)

// TestRealS3Server runs the bucket tests against a real S3 server.
func TestRealS3Server(t *testing.T) {
	t.Parallel()
	real, err := s3test.Start(t.Context(), t.TempDir(), s3test.Loopback())
	must(t, err)
	defer func() { must(t, real.Close()) }()
	target := got(url.Parse(real.URL))(t)
	proxy := &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		r.SetURL(target)
		r.Out.Host = r.In.Host // the signature covers the Host header
	}}
	for name, test := range map[string]func(*testing.T, *s3Server){
		"keeps":      testBucketRoundTrip,
		"many-files": testBucketListPaginates,
		"goes-away":  testBucketOutage,
		"wrong-key":  testBucketRejectsWrongKey,
	} {
		t.Run(name, func(t *testing.T) { test(t, serveS3(t, name, proxy)) })
	}
}

func testBucketRejectsWrongKey(t *testing.T, s *s3Server) {
	got(Init(t.Context(), s.bucket(t), Options{}))(t)
	b := got(NewS3Backend(S3BackendOptions{URL: s.URL + "/" + s.name + "/site", AccessKey: s3test.AccessKey, SecretKey: "another", Region: s3test.Region}))(t)
	if _, err := Open(t.Context(), b, Options{}); err == nil || !strings.Contains(err.Error(), "refuses the access key") {
		t.Errorf("with a wrong key: %v", err)
	}
}
