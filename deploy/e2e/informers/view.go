package main

import (
	"context"
	"fmt"
	"log"
	"strconv"
	"sync"
	"sync/atomic"

	v1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/cache"
)

// Totals of all informers.
var events, lists atomic.Int64

// view is an informer with the checks of its events.
type view struct {
	name     string
	selector labels.Selector
	informer cache.SharedIndexInformer
	// The last resourceVersion that the handler got for each name, also of deleted objects.
	versions map[string]int64
}

// listMode tells a reflector whether it may use streaming lists.
type listMode struct{ streams bool }

func (mode listMode) IsWatchListSemanticsUnSupported() bool { return !mode.streams }

func startView(name string, client corev1.ConfigMapInterface, streams bool, selector string) *view {
	parsed, err := labels.Parse(selector)
	if err != nil {
		log.Fatal(err)
	}
	// The counters that the last list and the watches after it have reported.
	var counters atomic.Pointer[sync.Map]
	beginList := func() {
		lists.Add(1)
		counters.Store(new(sync.Map))
	}
	v := &view{name: name, selector: parsed, versions: map[string]int64{}}
	source := &cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
			// client-go falls back to a list without an error. That is expected only during faults, which begin after the first check.
			if streams && !v.informer.HasSynced() {
				log.Fatalf("%s: the first streaming list has failed", name)
			}
			options.LabelSelector = selector
			list, err := client.List(ctx, options)
			if err == nil {
				beginList()
				for _, object := range list.Items {
					counters.Load().Store(object.UID, counter(&object))
				}
			}
			return list, err
		},
		WatchFuncWithContext: func(ctx context.Context, options metav1.ListOptions) (watch.Interface, error) {
			options.LabelSelector = selector
			stream, err := client.Watch(ctx, options)
			if err != nil {
				return nil, err
			}
			if options.SendInitialEvents != nil && *options.SendInitialEvents {
				beginList()
			}
			return watch.Filter(stream, findGaps(name, counters.Load())), nil
		},
	}
	v.informer = cache.NewSharedIndexInformer(cache.ToListWatcherWithWatchListSemantics(source, listMode{streams}), &v1.ConfigMap{}, 0, nil)
	handler := cache.ResourceEventHandlerFuncs{
		AddFunc:    func(object any) { v.observe(object, true) },
		UpdateFunc: func(_, object any) { v.observe(object, false) },
		DeleteFunc: v.observeDeletion,
	}
	if _, err := v.informer.AddEventHandler(handler); err != nil {
		log.Fatal(err)
	}
	go v.informer.RunWithContext(context.Background())
	return v
}

// findGaps ends the program if a watch, also a resumed one, skips an update. A later update would hide that in the informer's cache.
func findGaps(name string, counters *sync.Map) watch.FilterFunc {
	return func(event watch.Event) (watch.Event, bool) {
		object, isObject := event.Object.(*v1.ConfigMap)
		if !isObject || event.Type == watch.Bookmark {
			return event, true
		}
		if event.Type == watch.Deleted {
			counters.Delete(object.UID)
		} else if last, isKnown := counters.Swap(object.UID, counter(object)); isKnown && counter(object) > last.(int)+1 {
			log.Fatalf("%s: the counter of %s went from %d to %d", name, object.Name, last, counter(object))
		}
		return event, true
	}
}

// observe ends the program if an object goes back to an older state, or a deleted one returns.
func (v *view) observe(item any, isNew bool) {
	events.Add(1)
	object := item.(*v1.ConfigMap)
	version, err := strconv.ParseInt(object.ResourceVersion, 10, 64)
	if last := v.versions[object.Name]; err != nil || version < last || (isNew && version == last) {
		log.Fatalf("%s: %s has the resourceVersion %q after %d", v.name, object.Name, object.ResourceVersion, last)
	}
	v.versions[object.Name] = version
}

func (v *view) observeDeletion(item any) {
	if unknown, isUnknown := item.(cache.DeletedFinalStateUnknown); isUnknown {
		item = unknown.Obj
	}
	v.observe(item, false)
	if name := item.(*v1.ConfigMap).Name; isPermanent(name) && v.selector.Empty() {
		log.Fatalf("%s: %s was reported as deleted", v.name, name)
	}
}

// compare returns an error unless the informer has exactly those objects of the list that match its selector.
func (v *view) compare(list []v1.ConfigMap) error {
	type state struct {
		uid     types.UID
		version string
		counter int
	}
	stateOf := func(object *v1.ConfigMap) state { return state{object.UID, object.ResourceVersion, counter(object)} }
	listed, cached := map[string]state{}, map[string]state{}
	for _, object := range list {
		if v.selector.Matches(labels.Set(object.Labels)) {
			listed[object.Name] = stateOf(&object)
		}
	}
	for _, item := range v.informer.GetStore().List() {
		cached[item.(*v1.ConfigMap).Name] = stateOf(item.(*v1.ConfigMap))
	}
	for name, state := range listed {
		if cached[name] != state {
			return fmt.Errorf("%s has %s as %v, and the list as %v", v.name, name, cached[name], state)
		}
	}
	if len(cached) != len(listed) {
		return fmt.Errorf("%s has %d objects, and the list has %d", v.name, len(cached), len(listed))
	}
	return nil
}
