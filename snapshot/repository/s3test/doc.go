// Package s3test runs a real S3 server (SeaweedFS or versitygw) for tests of storage backends and
// backups.
package s3test
