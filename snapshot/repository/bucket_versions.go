package repository

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
)

// version is one version of a file in a bucket with versioning.
type version struct {
	name, id string
	etag     string
	size     int64
	written  time.Time // by the server's clock
	isMarker bool      // a delete marker, which hides the versions before it
	isLatest bool
}

// history holds the versions of one file, oldest first.
type history []version

func (h history) latest() version { return h[len(h)-1] }

// contents returns the versions that are no delete markers.
func (h history) contents() history {
	return slices.DeleteFunc(slices.Clone(h), func(v version) bool { return v.isMarker })
}

// restorePrefixes covers the files that a restore or a check reads. Each prefix precedes those of the files that it refers to.
var restorePrefixes = []string{snapshotsDir, catalogDir, restoresDir, replicatedDir, indexDir, packsDir, headerFile}

// isWrittenOnce reports whether a name is that of a file which never gets another content.
func isWrittenOnce(name string) bool {
	_, isPack := parsePack(name)
	return isPack || isNamedByID(name, snapshotsDir, catalogDir, restoresDir, indexDir)
}

// isOwnFile tells a repository's files from other objects that share its prefix.
func isOwnFile(name string) bool {
	isNamed := slices.Contains([]string{headerFile, headerCopyFile, reserveFile, probeFile}, name)
	return isNamed || isWrittenOnce(name) || isNamedByID(name, replicatedDir, workDir)
}

func isNamedByID(name string, directories ...string) bool {
	directory, id, _ := strings.Cut(name, "/")
	return slices.Contains(directories, directory+"/") && isValidID(id)
}

// histories lists the versions of the repository's files whose names begin with prefix.
func (b *S3Backend) histories(ctx context.Context, prefix string) ([]history, error) {
	byName := map[string]history{}
	err := b.withRetry(ctx, func(ctx context.Context) error {
		clear(byName)
		options := minio.ListObjectsOptions{Prefix: b.prefix + prefix, Recursive: true, WithVersions: true}
		for object := range b.client.Load().ListObjectsIter(ctx, b.bucket, options) {
			if object.Err != nil {
				return object.Err
			}
			name := strings.TrimPrefix(object.Key, b.prefix)
			if isOwnFile(name) {
				byName[name] = append(byName[name], version{
					name: name, id: object.VersionID, etag: object.ETag, size: object.Size,
					written: object.LastModified, isMarker: object.IsDeleteMarker, isLatest: object.IsLatest,
				})
			}
		}
		return ctx.Err()
	})
	if err != nil {
		return nil, err
	}

	restoreUploadTimes(byName)
	for _, h := range byName {
		slices.Reverse(h)
		slices.SortStableFunc(h, compareVersions)
	}
	return slices.Collect(maps.Values(byName)), nil
}

// compareVersions orders by age. Some servers list the delete markers apart, and date versions only to the second.
func compareVersions(a, b version) int {
	switch {
	case a.isLatest != b.isLatest && a.isLatest:
		return 1
	case a.isLatest != b.isLatest:
		return -1
	case !a.written.Equal(b.written):
		return a.written.Compare(b.written)
	case a.isMarker == b.isMarker:
		return 0
	case a.isMarker:
		return 1
	}
	return -1
}

// removeVersion deletes a version for good, unless it is locked.
func (b *S3Backend) removeVersion(ctx context.Context, v version) error {
	return b.withRetry(ctx, func(ctx context.Context) error {
		return b.client.Load().RemoveObject(ctx, b.bucket, b.prefix+v.name, minio.RemoveObjectOptions{VersionID: v.id})
	})
}
