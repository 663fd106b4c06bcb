package api

import (
	"context"
	"net/http"
	"reflect"
	"strconv"
)

// eventPageSize is the number of events that a client requests at a time.
const eventPageSize = 5000

// count parses a query parameter as an unsigned integer. It returns 0 if the parameter is absent.
func (r request) count(name string) (uint64, error) {
	text := r.query(name)
	if text == "" {
		return 0, nil
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		return 0, Errorf(Usage, "%s: %q is not a whole number", name, text)
	}
	return n, nil
}

// paginate applies the offset and limit parameters to the result of a GET request, if the result is
// a slice.
func paginate(r request, result any) (any, error) {
	list := reflect.ValueOf(result)
	if r.Method != http.MethodGet || list.Kind() != reflect.Slice {
		return result, nil
	}
	offset, err := r.count("offset")
	if err != nil {
		return nil, err
	}
	limit, err := r.count("limit")
	if err != nil {
		return nil, err
	}
	end := uint64(list.Len())
	if offset = min(offset, end); limit > 0 && limit < end-offset {
		end = offset + limit
	}
	return list.Slice(int(offset), int(end)).Interface(), nil
}

// Events calls the callback for every event that matches filter, and stops if the callback fails.
// With filter.Follow, Events runs until ctx is done and then returns ctx's error. Otherwise it
// fetches one page at a time.
func (c *Client) Events(ctx context.Context, filter EventFilter, onEvent func(Event) error) error {
	if filter.Follow || filter.Audit { // the history has no sequence to page by
		return c.fetchEvents(ctx, filter, 0, onEvent)
	}
	for {
		// Buffer the whole page, so that a slow consumer holds no resources in the agent.
		var page []Event
		fetchErr := c.fetchEvents(ctx, filter, eventPageSize, func(event Event) error { page = append(page, event); return nil })
		for _, event := range page {
			if err := onEvent(event); err != nil {
				return err
			}
		}
		if fetchErr != nil || len(page) < eventPageSize {
			return fetchErr
		}
		filter.After = page[len(page)-1].Sequence
	}
}
