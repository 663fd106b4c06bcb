package s3test

import (
	"context"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// Versions lists the versions and delete markers in a test server's bucket.
func Versions(ctx context.Context, serverURL, bucket string) (versions []minio.ObjectInfo, _ error) {
	client, err := clientOf(serverURL)
	if err != nil {
		return nil, err
	}

	for object := range client.ListObjectsIter(ctx, bucket, minio.ListObjectsOptions{Recursive: true, WithVersions: true}) {
		if object.Err != nil {
			return nil, object.Err
		}
		versions = append(versions, object)
	}
	return versions, nil
}

// Destroy does to a test server's bucket what the hosts' credentials allow. It deletes every version and delete marker that it
// can, then overwrites every file, and deletes every second one. It returns how many versions the server has kept.
func Destroy(ctx context.Context, serverURL, bucket string) (kept int, _ error) {
	client, err := clientOf(serverURL)
	if err != nil {
		return 0, err
	}
	versions, err := Versions(ctx, serverURL, bucket)
	if err != nil {
		return 0, err
	}

	for _, v := range versions {
		err := client.RemoveObject(ctx, bucket, v.Key, minio.RemoveObjectOptions{VersionID: v.VersionID, GovernanceBypass: true})
		if err != nil {
			kept++
		}
	}
	for i, v := range versions {
		const junk = "junk"
		_, err := client.PutObject(ctx, bucket, v.Key, strings.NewReader(junk), int64(len(junk)), minio.PutObjectOptions{SendContentMd5: true})
		if err == nil && i%2 == 0 {
			err = client.RemoveObject(ctx, bucket, v.Key, minio.RemoveObjectOptions{})
		}
		if err != nil {
			return kept, err
		}
	}
	return kept, nil
}

// HideAll deletes every file as an ordinary client does, which leaves its versions behind a delete marker.
func HideAll(ctx context.Context, serverURL, bucket string) error {
	client, err := clientOf(serverURL)
	if err != nil {
		return err
	}
	versions, err := Versions(ctx, serverURL, bucket)
	if err != nil {
		return err
	}

	for _, v := range versions {
		err := client.RemoveObject(ctx, bucket, v.Key, minio.RemoveObjectOptions{})
		if err != nil {
			return err
		}
	}
	return nil
}

func clientOf(serverURL string) (*minio.Client, error) {
	options := &minio.Options{Creds: credentials.NewStaticV4(AccessKey, SecretKey, ""), Region: Region, MaxRetries: 1}
	return minio.New(strings.TrimPrefix(serverURL, "http://"), options)
}
