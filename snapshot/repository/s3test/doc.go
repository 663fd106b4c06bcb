// Package s3test runs a real S3 server (SeaweedFS or versitygw) for tests of storage backends and
// backups. [Fake] stands in for one in quick tests of object lock.
package s3test
