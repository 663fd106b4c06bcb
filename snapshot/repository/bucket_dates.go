package repository

import (
	"context"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"math"
	"time"
)

// firstSeaweedUpload precedes the release of SeaweedFS that has brought versions.
var firstSeaweedUpload = time.Date(2025, 1, 1, 0, 0, 0, 0, time.UTC)

// seaweedUploadTime reads a version ID of SeaweedFS, which begins with the nanosecond of the upload, usually counted backwards.
func seaweedUploadTime(id string) (_ time.Time, hasItsForm bool) {
	raw, err := hex.DecodeString(id)
	if err != nil || len(raw) != 16 {
		return time.Time{}, false
	}

	nanoseconds := int64(binary.BigEndian.Uint64(raw))
	return time.Unix(0, min(nanoseconds, math.MaxInt64-max(nanoseconds, 0))).UTC(), true
}

// restoreUploadTimes corrects a listing of SeaweedFS, which dates a version anew whenever its lock is extended. The ID of another
// server may have the same form, so one unlikely time leaves the whole listing as it is.
func restoreUploadTimes(byName map[string]history) {
	uploads := map[*version]time.Time{}
	for _, h := range byName {
		for i, v := range h {
			uploaded, hasItsForm := seaweedUploadTime(v.id)
			if !hasItsForm {
				continue
			}
			if uploaded.Before(firstSeaweedUpload) || uploaded.After(v.written.Add(maxServerSkew)) {
				return
			}
			uploads[&h[i]] = uploaded
		}
	}

	for v, uploaded := range uploads {
		v.written = uploaded
	}
}

// dateOf returns the date under which a version is listed.
func (b *S3Backend) dateOf(ctx context.Context, wanted version) (time.Time, error) {
	histories, err := b.histories(ctx, wanted.name)
	if err != nil {
		return time.Time{}, err
	}

	for _, h := range histories {
		for _, v := range h {
			if v.id == wanted.id {
				return v.written, nil
			}
		}
	}
	return time.Time{}, fmt.Errorf("%s does not list the version of a locked file", b)
}
