package service

import (
	"context"
	"errors"

	"vmctl/node/api"
	"vmctl/vm/disk"
)

// Images manages the disk images that this node has downloaded. It implements api.ImageKeeper.
type Images struct{ Library *disk.Library }

func view(e disk.Entry) api.Image {
	return api.Image{Name: e.Name, URL: e.URL, Path: e.Path, Checksum: e.Checksum, Fetched: api.Time{Time: e.Fetched}, Bytes: e.Bytes}
}

// FetchImage implements api.ImageKeeper.
func (i *Images) FetchImage(ctx context.Context, options api.ImageOptions, tell func(api.ImageWork)) (api.ImageWork, error) {
	work := api.ImageWork{URL: options.URL}
	entry, err := i.Library.Fetch(ctx, options.URL, options.Checksum, func(p disk.Progress) {
		work.DoneBytes, work.TotalBytes = p.Done, p.Total
		tell(work)
	})
	if errors.Is(err, disk.ErrAsked) {
		return work, api.Errorf(api.Usage, "%v", err)
	}
	if err != nil {
		return work, api.Errorf(api.Failed, "%v", err)
	}
	image := view(entry)
	work.Image = &image
	return work, nil
}

// ListImages implements api.ImageKeeper.
func (i *Images) ListImages(context.Context) ([]api.Image, error) {
	list := []api.Image{}
	entries, err := i.Library.List()
	for _, e := range entries {
		list = append(list, view(e))
	}
	return list, err
}

// RemoveImage implements api.ImageKeeper.
func (i *Images) RemoveImage(ctx context.Context, name string) error {
	err := i.Library.Remove(ctx, name)
	if errors.Is(err, disk.ErrNone) {
		return api.Errorf(api.NotFound, "remove image %s: there is none of that name", name).WithHint("`vmctl image ls` lists them.")
	}
	return err
}
