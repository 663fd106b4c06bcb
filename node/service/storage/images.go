package storage

import (
	"context"
	"errors"
	"io"

	"vmctl/node/api"
	"vmctl/node/service"
	"vmctl/vm/disk"
)

// ImageCache manages the disk images that this node has downloaded. It implements api.ImageCacheManager.
type ImageCache struct{ DownloadCache *disk.ImageDownloadCache }

func viewImage(e disk.DownloadedImage) api.Image {
	return api.Image{Name: e.Name, URL: e.URL, Path: e.Path, Checksum: e.Checksum, Fetched: api.Time{Time: e.Fetched}, Bytes: e.Bytes}
}

// FetchImage downloads a disk image, unless the image is already cached.
func (i *ImageCache) FetchImage(ctx context.Context, options api.ImageOptions, progress func(api.ImageDownloadProgress)) (api.ImageDownloadProgress, error) {
	work := api.ImageDownloadProgress{URL: options.URL}
	entry, err := i.DownloadCache.Fetch(ctx, options.URL, options.Checksum, func(p disk.FetchProgress) {
		work.DoneBytes, work.TotalBytes = p.Done, p.Total
		progress(work)
	})
	if errors.Is(err, disk.ErrUnverifiedDownload) {
		return work, api.Errorf(api.Unsafe, "%v", err)
	}
	if errors.Is(err, disk.ErrInvalidRequest) {
		return work, api.Errorf(api.Usage, "%v", err)
	}
	if err != nil {
		return work, api.Errorf(api.Failed, "%v", err)
	}
	image := viewImage(entry)
	work.Image = &image
	return work, nil
}

// ListImages lists the cached disk images.
func (i *ImageCache) ListImages(context.Context) ([]api.Image, error) {
	list := []api.Image{}
	entries, err := i.DownloadCache.List()
	for _, e := range entries {
		list = append(list, viewImage(e))
	}
	return list, err
}

// RemoveImage deletes a cached disk image, identified by its name or URL.
func (i *ImageCache) RemoveImage(ctx context.Context, name string) error {
	err := i.DownloadCache.Remove(ctx, name)
	if errors.Is(err, disk.ErrImageNotFound) {
		return api.Errorf(api.NotFound, "remove image %s: there is none of that name", name).WithHint("`vmctl image ls` lists them.")
	}
	return err
}

// UploadImage stores an uploaded file. It implements api.ImageCacheManager.
func (i *ImageCache) UploadImage(ctx context.Context, upload api.ImageUpload, content io.Reader) (api.Image, error) {
	entry, err := i.DownloadCache.Upload(ctx, disk.ImageUpload(upload), content)
	if errors.Is(err, disk.ErrImageExists) {
		return api.Image{}, api.Errorf(api.Conflict, "%v", err).WithField("file")
	}
	if errors.Is(err, disk.ErrInvalidRequest) {
		return api.Image{}, api.Errorf(api.Usage, "%v", err)
	}
	if errors.Is(err, disk.ErrImageBusy) {
		return api.Image{}, api.Errorf(api.Conflict, "%v", err).WithHint("`vmctl job ls` lists it, and `vmctl job cancel` ends it.")
	}
	return viewImage(entry), service.SpecError(err)
}
