package repository

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"time"
)

const (
	restoresDir    = "restores/"
	maxRestoreSize = 4 << 10
)

// RestoreMark says that a cluster has restored another one's guest under that guest's identity.
type RestoreMark struct {
	File       string    `json:"-"`
	Guest      string    `json:"guest"`
	RestoredAs string    `json:"restored_as"` // the UUID in the restoring cluster
	OriginID   string    `json:"origin_id"`   // of the restoring cluster
	OriginName string    `json:"origin_name"`
	Time       time.Time `json:"time"`
}

// AddRestoreMark stores a mark.
func (r *Repository) AddRestoreMark(ctx context.Context, mark RestoreMark) error {
	data, err := json.Marshal(mark)
	if err = errors.Join(err, r.backend.InitLayout(ctx, []string{restoresDir})); err != nil {
		return err
	}
	return r.putWrapped(ctx, restoresDir+newID(), data)
}

// RemoveRestoreMark removes a mark that RestoreMarks has returned.
func (r *Repository) RemoveRestoreMark(ctx context.Context, mark RestoreMark) error {
	return r.backend.Remove(ctx, mark.File)
}

// RestoreMarks returns the readable marks.
func (r *Repository) RestoreMarks(ctx context.Context) (marks []RestoreMark, _ error) {
	var names []string
	err := r.backend.List(ctx, restoresDir, func(name string, _ int64) error {
		if isValidID(strings.TrimPrefix(name, restoresDir)) {
			names = append(names, name)
		}
		return nil
	})
	for _, name := range names {
		data, failure := r.getWrapped(ctx, name, maxRestoreSize)
		if mark := (RestoreMark{File: name}); failure == nil && json.Unmarshal(data, &mark) == nil {
			marks = append(marks, mark)
		} else if failure != nil && !errors.Is(failure, ErrDamaged) && !errors.Is(failure, ErrNotFound) {
			return nil, failure
		}
	}
	return marks, err
}
